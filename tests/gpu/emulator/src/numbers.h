// The floating-point formats of tensors.
#pragma once
#include "common.h"

namespace mockgpu {

using Float16 = _Float16;

struct BFloat16 {
  u16 bits = 0;

  BFloat16() = default;

  BFloat16(float value) {
    constexpr u16 kNaN = 0x7fff;
    u32 word = bit_cast<u32>(value);
    u32 rounded_to_even = word + 0x7fff + (word >> 16 & 1);
    bits = std::isnan(value) ? kNaN : rounded_to_even >> 16;
  }

  operator float() const {
    return bit_cast<float>(u32(bits) << 16);
  }
};

enum class Format { kFloat16, kBFloat16, kFloat32, kFloat64 };

inline int size_of(Format format) {
  switch (format) {
    case Format::kFloat64:
      return 8;
    case Format::kFloat32:
      return 4;
    default:
      return 2;
  }
}

// An array in any format, read and written as doubles.
struct Numbers {
  Format format = Format::kFloat32;
  void* data = nullptr;

  double get(i64 index) const {
    switch (format) {
      case Format::kFloat16:
        return float(static_cast<Float16*>(data)[index]);
      case Format::kBFloat16:
        return static_cast<BFloat16*>(data)[index];
      case Format::kFloat32:
        return static_cast<float*>(data)[index];
      default:
        return static_cast<double*>(data)[index];
    }
  }

  void set(i64 index, double value) const {
    switch (format) {
      case Format::kFloat16:
        static_cast<Float16*>(data)[index] = float(value);
        break;
      case Format::kBFloat16:
        static_cast<BFloat16*>(data)[index] = float(value);
        break;
      case Format::kFloat32:
        static_cast<float*>(data)[index] = value;
        break;
      default:
        static_cast<double*>(data)[index] = value;
    }
  }

  // Stores value + beta * old. If beta is 0 the old value is not read, since it may be NaN.
  void blend(i64 index, double value, double beta) const {
    set(index, beta == 0 ? value : value + beta * get(index));
  }
};

}  // namespace mockgpu
