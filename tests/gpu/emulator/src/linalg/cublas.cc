// cuBLAS's matrix products. Parameters are named as in BLAS.
#include <cublas_v2.h>

#include "linalg/gemm.h"

namespace mockgpu {

// How every variant of gemm starts.
#define GEMM_PARAMETERS \
  LibraryHandle *handle, int transa, int transb, int m, int n, int k, void *alpha
#define GEMM_ARGUMENTS handle, transa, transb, m, n, k, alpha

static int multiply(GEMM_PARAMETERS, Matrix a, Matrix b, void* beta, Matrix c, int batch_size = 1,
                    int compute_type = CUBLAS_COMPUTE_32F, bool has_pointer_arrays = false) {
  Gemm gemm{m, n, k, batch_size, a.transposed_if(transa), b.transposed_if(transb), c, c};
  gemm.has_pointer_arrays = has_pointer_arrays;
  Format scale_format = Format::kFloat32;
  if (c.data_type == CUDA_R_64F) {
    scale_format = Format::kFloat64;
  } else if (compute_type == CUBLAS_COMPUTE_16F) {
    scale_format = Format::kFloat16;
  }
  return launch_gemm(handle->stream, gemm, alpha, beta, scale_format);
}

#define TYPED_PRODUCTS(LETTER, TYPE, COMPUTE_TYPE)                                            \
  API(cublas##LETTER##gemm_v2, GEMM_PARAMETERS, Address a, int lda, Address b, int ldb,       \
      void* beta, Address c, int ldc) {                                                       \
    return multiply(GEMM_ARGUMENTS, {a, TYPE, lda}, {b, TYPE, ldb}, beta, {c, TYPE, ldc});    \
  }                                                                                           \
  API(cublas##LETTER##gemmBatched, GEMM_PARAMETERS, Address a, int lda, Address b, int ldb,   \
      void* beta, Address c, int ldc, int batch_size) {                                       \
    return multiply(GEMM_ARGUMENTS, {a, TYPE, lda}, {b, TYPE, ldb}, beta, {c, TYPE, ldc},     \
                    batch_size, COMPUTE_TYPE, /*has_pointer_arrays=*/true);                   \
  }                                                                                           \
  API(cublas##LETTER##gemmStridedBatched, GEMM_PARAMETERS, Address a, int lda, i64 a_stride,  \
      Address b, int ldb, i64 b_stride, void* beta, Address c, int ldc, i64 c_stride,         \
      int batch_size) {                                                                       \
    return multiply(GEMM_ARGUMENTS, {a, TYPE, lda, a_stride}, {b, TYPE, ldb, b_stride}, beta, \
                    {c, TYPE, ldc, c_stride}, batch_size);                                    \
  }                                                                                           \
  API(cublas##LETTER##gemv_v2, LibraryHandle* handle, int trans, int m, int n, void* alpha,   \
      Address a, int lda, Address x, int incx, void* beta, Address y, int incy) {             \
    return multiply(handle, trans, CUBLAS_OP_N, trans ? n : m, 1, trans ? m : n, alpha,       \
                    {a, TYPE, lda}, {x, TYPE, 0, 0, incx}, beta, {y, TYPE, 0, 0, incy});      \
  }

TYPED_PRODUCTS(S, CUDA_R_32F, CUBLAS_COMPUTE_32F)
TYPED_PRODUCTS(D, CUDA_R_64F, CUBLAS_COMPUTE_64F)

API(cublasSgemmEx, GEMM_PARAMETERS, Address a, int a_type, int lda, Address b, int b_type, int ldb,
    void* beta, Address c, int c_type, int ldc) {
  return multiply(GEMM_ARGUMENTS, {a, a_type, lda}, {b, b_type, ldb}, beta, {c, c_type, ldc});
}

API(cublasGemmEx, GEMM_PARAMETERS, Address a, int a_type, int lda, Address b, int b_type, int ldb,
    void* beta, Address c, int c_type, int ldc, int compute_type) {
  return multiply(GEMM_ARGUMENTS, {a, a_type, lda}, {b, b_type, ldb}, beta, {c, c_type, ldc}, 1,
                  compute_type);
}

API(cublasGemmBatchedEx, GEMM_PARAMETERS, Address a, int a_type, int lda, Address b, int b_type,
    int ldb, void* beta, Address c, int c_type, int ldc, int batch_size, int compute_type) {
  return multiply(GEMM_ARGUMENTS, {a, a_type, lda}, {b, b_type, ldb}, beta, {c, c_type, ldc},
                  batch_size, compute_type, /*has_pointer_arrays=*/true);
}

API(cublasGemmStridedBatchedEx, GEMM_PARAMETERS, Address a, int a_type, int lda, i64 a_stride,
    Address b, int b_type, int ldb, i64 b_stride, void* beta, Address c, int c_type, int ldc,
    i64 c_stride, int batch_size, int compute_type) {
  return multiply(GEMM_ARGUMENTS, {a, a_type, lda, a_stride}, {b, b_type, ldb, b_stride}, beta,
                  {c, c_type, ldc, c_stride}, batch_size, compute_type);
}

API(cublasCreate_v2, LibraryHandle** out) {
  return output(out, new LibraryHandle);
}

API(cublasSetStream_v2, LibraryHandle* handle, Stream* stream) {
  return output(&handle->stream, stream);
}

API(cublasGetStream_v2, LibraryHandle* handle, Stream** out) {
  return output(out, handle->stream);
}

API(cublasGetPointerMode_v2, Unused handle, int* out) {
  return output(out, CUBLAS_POINTER_MODE_HOST);
}

API(cublasGetMathMode, Unused handle, int* out) {
  return output(out, CUBLAS_DEFAULT_MATH);
}

API(cublasGetVersion_v2, Unused handle, int* out) {
  return output(out, kCublasVersion);
}

API(cublasGetProperty, int part, int* out) {
  return output(out, std::array{kCublasMajor, kCublasMinor, 0}.at(part));
}

API_RETURNING(const char*, cublasGetStatusString) {
  return "not in the emulated cuBLAS";
}

API_NO_OP(cublasDestroy_v2);
API_NO_OP(cublasSetPointerMode_v2);
API_NO_OP(cublasSetMathMode);
API_NO_OP(cublasSetWorkspace_v2);

}  // namespace mockgpu
