// The matrix product behind cuBLAS and cuBLASLt.
#pragma once
#include "cuda/memory.h"
#include "numbers.h"

namespace mockgpu {

constexpr int kCublasMajor = 12;
constexpr int kCublasMinor = 9;
constexpr int kCublasVersion = kCublasMajor * 10000 + kCublasMinor * 100;

Format cuda_format(int data_type);

// A batch of matrices, by default column-major.
struct Matrix {
  Address address = 0;
  int data_type = 0;
  i64 column_stride = 0;
  i64 batch_stride = 0;
  i64 row_stride = 1;

  Matrix transposed_if(bool condition) const {
    Matrix result = *this;
    if (condition) {
      std::swap(result.row_stride, result.column_stride);
    }
    return result;
  }

  i64 offset(i64 row, i64 column) const {
    return row * row_stride + column * column_stride;
  }
};

// d = activation(alpha a b + beta c + bias), where a is m by k, and b is k by n.
struct Gemm {
  enum Activation { kNone, kRelu, kGelu };

  i64 m;
  i64 n;
  i64 k;
  i64 batch_size = 1;
  Matrix a;
  Matrix b;
  Matrix c;
  Matrix d;
  Matrix bias;
  Activation activation = kNone;
  bool has_pointer_arrays = false;  // each address is that of the addresses of a batch
};

// alpha and beta are on the host.
int launch_gemm(Stream* stream, const Gemm& gemm, void* alpha, void* beta, Format scale_format);

}  // namespace mockgpu
