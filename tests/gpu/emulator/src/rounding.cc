#include "rounding.h"

#include "cuda/devices.h"
#include "settings.h"

namespace mockgpu {

std::vector<u32> summation_order(size_t count) {
  std::vector<u32> order(count);
  std::iota(order.begin(), order.end(), 0);
  if (int seed = rounding_seed()) {
    std::mt19937_64 random(device_identity(current_device()) + seed);
    std::shuffle(order.begin(), order.end(), random);
  }
  return order;
}

Adder::Adder(Format result) : rounds_to_float_(rounding_seed() && result != Format::kFloat64) {}

}  // namespace mockgpu
