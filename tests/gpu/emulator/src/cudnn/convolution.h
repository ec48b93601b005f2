// Grouped convolutions of any rank, and their gradients.
#pragma once
#include "cudnn/tensor.h"

namespace mockgpu {

struct Convolution {
  // The forward pass and both gradients each compute one of these from the other two.
  enum Role { kInput, kFilter, kOutput, kRoleCount };

  std::array<Tensor, kRoleCount> tensors;
  Role result;
  Index padding;
  Index strides;
  Index dilations;
  bool flips_filter;
  double alpha;
  double beta;
};

void convolve(const Convolution& convolution);

}  // namespace mockgpu
