// Real GPUs add in different orders, because of autotuning and atomics. With a rounding seed the
// emulated ones do too. For use in a stream's thread only.
#pragma once
#include "numbers.h"

namespace mockgpu {

// Returns 0 to count - 1: ascending without a seed, else in an order of the current GPU's own.
std::vector<u32> summation_order(size_t count);

// Adds in double precision without a seed. With one it rounds as hardware does, or the order would
// rarely matter.
class Adder {
 public:
  explicit Adder(Format result);

  void add(double& sum, double term) const {
    sum += term;
    if (rounds_to_float_) {
      sum = float(sum);
    }
  }

 private:
  bool rounds_to_float_;
};

}  // namespace mockgpu
