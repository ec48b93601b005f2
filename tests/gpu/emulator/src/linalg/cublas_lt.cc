// cuBLASLt's matrix product, with one algorithm.
#include <cublasLt.h>

#include "linalg/gemm.h"

namespace mockgpu {

// Every kind of descriptor is a table of attributes, which are 0 by default.
using Attributes = std::array<i64, 64>;

static Matrix matrix(Address address, const Attributes& layout) {
  Matrix result{address, int(layout[CUBLASLT_MATRIX_LAYOUT_TYPE]),
                layout[CUBLASLT_MATRIX_LAYOUT_LD],
                layout[CUBLASLT_MATRIX_LAYOUT_STRIDED_BATCH_OFFSET]};
  return result.transposed_if(layout[CUBLASLT_MATRIX_LAYOUT_ORDER] == CUBLASLT_ORDER_ROW);
}

API(cublasLtCreate, LibraryHandle** out) {
  return output(out, new LibraryHandle);
}

API_RETURNING(size_t, cublasLtGetVersion) {
  return kCublasVersion;
}

API(cublasLtMatmulPreferenceCreate, Attributes** out) {
  return output(out, new Attributes{});
}

API(cublasLtMatmulDescCreate, Attributes** out, int compute_type, int scale_type) {
  Attributes operation{};
  operation[CUBLASLT_MATMUL_DESC_COMPUTE_TYPE] = compute_type;
  operation[CUBLASLT_MATMUL_DESC_SCALE_TYPE] = scale_type;
  return output(out, new Attributes(operation));
}

API(cublasLtMatrixLayoutCreate, Attributes** out, int type, u64 rows, u64 columns, i64 stride) {
  Attributes layout{};
  layout[CUBLASLT_MATRIX_LAYOUT_TYPE] = type;
  layout[CUBLASLT_MATRIX_LAYOUT_ROWS] = rows;
  layout[CUBLASLT_MATRIX_LAYOUT_COLS] = columns;
  layout[CUBLASLT_MATRIX_LAYOUT_LD] = stride;
  layout[CUBLASLT_MATRIX_LAYOUT_BATCH_COUNT] = 1;
  return output(out, new Attributes(layout));
}

API(cublasLtMatmulDescSetAttribute, Attributes& attributes, int name, const void* value,
    size_t size) {
  attributes.at(name) = 0;
  memcpy(&attributes[name], value, size);
  return kSuccess;
}

API(cublasLtMatmulDescGetAttribute, const Attributes& attributes, int name, void* out,
    size_t size) {
  memcpy(out, &attributes.at(name), size);
  return kSuccess;
}

API(cublasLtMatmulDescDestroy, Attributes* attributes) {
  return destroy(attributes);
}

API(cublasLtMatmulAlgoGetHeuristic, Unused handle, Unused operation, Unused a_layout,
    Unused b_layout, Unused c_layout, Unused d_layout, Unused preference, int capacity,
    cublasLtMatmulHeuristicResult_t* results, int* count) {
  results[0] = {};
  return output(count, 1);
}

API(cublasLtMatmul, Unused handle, const Attributes& operation, void* alpha, Address a,
    const Attributes& a_layout, Address b, const Attributes& b_layout, void* beta, Address c,
    const Attributes& c_layout, Address d, const Attributes& d_layout, Unused algorithm,
    Unused workspace, size_t workspace_size, Stream* stream) {
  bool transposes_a = operation[CUBLASLT_MATMUL_DESC_TRANSA];
  Gemm gemm;
  gemm.m = d_layout[CUBLASLT_MATRIX_LAYOUT_ROWS];
  gemm.n = d_layout[CUBLASLT_MATRIX_LAYOUT_COLS];
  gemm.k = a_layout[transposes_a ? CUBLASLT_MATRIX_LAYOUT_ROWS : CUBLASLT_MATRIX_LAYOUT_COLS];
  gemm.batch_size = d_layout[CUBLASLT_MATRIX_LAYOUT_BATCH_COUNT];
  gemm.a = matrix(a, a_layout).transposed_if(transposes_a);
  gemm.b = matrix(b, b_layout).transposed_if(operation[CUBLASLT_MATMUL_DESC_TRANSB]);
  gemm.c = matrix(c, c_layout);
  gemm.d = matrix(d, d_layout);
  int epilogue = operation[CUBLASLT_MATMUL_DESC_EPILOGUE];
  if (epilogue > CUBLASLT_EPILOGUE_GELU_BIAS) {
    die("cuBLASLt: unsupported epilogue %d", epilogue);
  }
  if (epilogue & CUBLASLT_EPILOGUE_BIAS) {
    gemm.bias = {Address(operation[CUBLASLT_MATMUL_DESC_BIAS_POINTER]), gemm.d.data_type};
  }
  if (epilogue & CUBLASLT_EPILOGUE_RELU) {
    gemm.activation = Gemm::kRelu;
  } else if (epilogue & CUBLASLT_EPILOGUE_GELU) {
    gemm.activation = Gemm::kGelu;
  }
  return launch_gemm(stream, gemm, alpha, beta,
                     cuda_format(operation[CUBLASLT_MATMUL_DESC_SCALE_TYPE]));
}

API_ALIAS(cublasLtMatrixLayoutSetAttribute, cublasLtMatmulDescSetAttribute);
API_ALIAS(cublasLtMatrixLayoutGetAttribute, cublasLtMatmulDescGetAttribute);
API_ALIAS(cublasLtMatrixLayoutDestroy, cublasLtMatmulDescDestroy);
API_ALIAS(cublasLtMatmulPreferenceSetAttribute, cublasLtMatmulDescSetAttribute);
API_ALIAS(cublasLtMatmulPreferenceGetAttribute, cublasLtMatmulDescGetAttribute);
API_ALIAS(cublasLtMatmulPreferenceDestroy, cublasLtMatmulDescDestroy);
API_NO_OP(cublasLtDestroy);

}  // namespace mockgpu
