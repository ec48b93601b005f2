#include "cudnn/convolution.h"

#include "rounding.h"

namespace mockgpu {

namespace {

using Offsets = std::array<i64, Convolution::kRoleCount>;

Index spatial_shape(const Tensor& tensor) {
  return Index(tensor.shape.begin() + kFirstSpatialAxis, tensor.shape.end());
}

// The positions in input, filter and output that meet in a product.
std::vector<Offsets> spatial_offsets(const Convolution& convolution) {
  const Tensor& input = convolution.tensors[Convolution::kInput];
  const Tensor& filter = convolution.tensors[Convolution::kFilter];
  const Tensor& output = convolution.tensors[Convolution::kOutput];
  Index window = spatial_shape(filter);
  std::vector<Offsets> result;
  for_each_index(spatial_shape(output), [&](const Index& position) {
    for_each_index(window, [&](const Index& tap) {
      Offsets offsets{};
      for (size_t i = 0; i < window.size(); i++) {
        size_t axis = kFirstSpatialAxis + i;
        i64 step = convolution.flips_filter ? window[i] - 1 - tap[i] : tap[i];
        i64 source = position[i] * convolution.strides[i] - convolution.padding[i] +
                     step * convolution.dilations[i];
        if (source < 0 || source >= input.shape[axis]) {
          return;
        }
        offsets[Convolution::kInput] += source * input.strides[axis];
        offsets[Convolution::kFilter] += tap[i] * filter.strides[axis];
        offsets[Convolution::kOutput] += position[i] * output.strides[axis];
      }
      result.push_back(offsets);
    });
  });
  return result;
}

// The same for samples and channels.
std::vector<Offsets> channel_offsets(const Convolution& convolution) {
  const auto& [input, filter, output] = convolution.tensors;
  i64 inputs_per_group = filter.shape[1];
  i64 outputs_per_group = filter.shape[0] / (input.shape[1] / inputs_per_group);
  std::vector<Offsets> result;
  for (i64 sample = 0; sample < output.shape[0]; sample++) {
    for (i64 channel = 0; channel < output.shape[1]; channel++) {
      i64 first_input = channel / outputs_per_group * inputs_per_group;
      for (i64 i = 0; i < inputs_per_group; i++) {
        result.push_back({sample * input.strides[0] + (first_input + i) * input.strides[1],
                          channel * filter.strides[0] + i * filter.strides[1],
                          sample * output.strides[0] + channel * output.strides[1]});
      }
    }
  }
  return result;
}

std::vector<Offsets> in_summation_order(const std::vector<Offsets>& offsets) {
  std::vector<Offsets> result;
  for (u32 index : summation_order(offsets.size())) {
    result.push_back(offsets[index]);
  }
  return result;
}

}  // namespace

void convolve(const Convolution& convolution) {
  int target = convolution.result;
  int left = (target + 1) % Convolution::kRoleCount;
  int right = (target + 2) % Convolution::kRoleCount;
  const Tensor& result = convolution.tensors[target];
  Numbers left_values = convolution.tensors[left].numbers;
  Numbers right_values = convolution.tensors[right].numbers;
  std::vector<double> sums(result.extent());
  Adder adder(result.numbers.format);
  std::vector<Offsets> positions = in_summation_order(spatial_offsets(convolution));
  for (const Offsets& channel : in_summation_order(channel_offsets(convolution))) {
    for (const Offsets& position : positions) {
      double product = left_values.get(channel[left] + position[left]) *
                       right_values.get(channel[right] + position[right]);
      adder.add(sums[channel[target] + position[target]], product);
    }
  }
  for_each_index(result.shape, [&](const Index& index) {
    i64 offset = result.offset(index);
    result.numbers.blend(offset, convolution.alpha * sums[offset], convolution.beta);
  });
}

}  // namespace mockgpu
