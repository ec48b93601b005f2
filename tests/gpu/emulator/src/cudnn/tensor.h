// cuDNN's tensors. The axes are always batch, channel and space; the strides give the layout.
#pragma once
#include "cuda/memory.h"
#include "numbers.h"

namespace mockgpu {

using Index = std::vector<i64>;
constexpr size_t kFirstSpatialAxis = 2;

Format cudnn_format(int data_type);

// Aborts unless the address is null or on the handle's device.
Numbers numbers_at(LibraryHandle* handle, Format format, Address address);

struct Tensor {
  Numbers numbers;
  Index shape;
  Index strides;

  // An axis of length 1 is broadcast.
  i64 offset(const Index& index) const;
  // The greatest offset plus 1.
  i64 extent() const;

  double get(const Index& index) const {
    return numbers.get(offset(index));
  }

  void set(const Index& index, double value) const {
    numbers.set(offset(index), value);
  }
};

struct TensorDescriptor {
  int data_type;
  Index shape;
  Index strides;

  Tensor bind(LibraryHandle* handle, Address address) const;
  // Aborts unless alpha is 1 and beta is 0, which is all that TensorFlow uses.
  void check_unscaled(void* alpha, void* beta) const;
};

void for_each_index(const Index& shape, const std::function<void(const Index&)>& visit);

}  // namespace mockgpu
