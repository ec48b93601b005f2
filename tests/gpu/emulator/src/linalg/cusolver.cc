// cuSOLVER's QR factorization, which Keras's orthogonal initializer needs. Names, signs and the
// storage of Householder reflections are LAPACK's.
#include <cublas_v2.h>

#include "cuda/memory.h"

namespace mockgpu {

namespace {

template <class T>
T* array_at(Address address) {
  return reinterpret_cast<T*>(bytes_on_device(address, current_device(), "cuSOLVER"));
}

// Applies I - tau v v' to a column of m rows. v is 0 above the pivot, and 1 at it.
template <class T>
void reflect(const T* v, double tau, int pivot, int m, T* column) {
  double product = column[pivot];
  for (int row = pivot + 1; row < m; row++) {
    product += double(v[row]) * column[row];
  }
  column[pivot] -= tau * product;
  for (int row = pivot + 1; row < m; row++) {
    column[row] -= tau * product * v[row];
  }
}

template <class T>
void factorize(int m, int n, T* a, int lda, T* tau) {
  for (int pivot = 0; pivot < std::min(m, n); pivot++) {
    T* v = a + pivot * lda;
    double squares_below = 0;
    for (int row = pivot + 1; row < m; row++) {
      squares_below += double(v[row]) * v[row];
    }
    if (squares_below == 0) {
      tau[pivot] = 0;
      continue;
    }
    double alpha = v[pivot];
    double beta = -copysign(sqrt(alpha * alpha + squares_below), alpha);
    tau[pivot] = (beta - alpha) / beta;
    v[pivot] = beta;
    for (int row = pivot + 1; row < m; row++) {
      v[row] /= alpha - beta;
    }
    for (int column = pivot + 1; column < n; column++) {
      reflect(v, tau[pivot], pivot, m, a + column * lda);
    }
  }
}

template <class T>
void multiply_by_q(bool transposes, int m, int n, int k, const T* a, int lda, const T* tau, T* c,
                   int ldc) {
  for (int step = 0; step < k; step++) {
    int pivot = transposes ? step : k - 1 - step;
    for (int column = 0; column < n; column++) {
      reflect(a + pivot * lda, tau[pivot], pivot, m, c + column * ldc);
    }
  }
}

template <class T>
void form_q(int m, int n, int k, T* a, int lda, const T* tau) {
  std::vector<T> reflections(a, a + k * lda);
  for (int column = 0; column < n; column++) {
    std::fill_n(a + column * lda, m, 0);
    a[column * lda + column] = 1;
  }
  multiply_by_q(false, m, n, k, reflections.data(), lda, tau, a, lda);
}

int launch(LibraryHandle* handle, Address info, std::function<void()> work) {
  resolve(handle->stream).launch("qr", [=] {
    work();
    *array_at<int>(info) = 0;
  });
  return kSuccess;
}

}  // namespace

#define TYPED_QR(LETTER, T)                                                                        \
  API(cusolverDn##LETTER##geqrf_bufferSize, Unused handle, int m, int n, Unused a, int lda,        \
      int* out) {                                                                                  \
    return output(out, 1);                                                                         \
  }                                                                                                \
  API(cusolverDn##LETTER##orgqr_bufferSize, Unused handle, int m, int n, int k, Unused a, int lda, \
      Unused tau, int* out) {                                                                      \
    return output(out, 1);                                                                         \
  }                                                                                                \
  API(cusolverDn##LETTER##ormqr_bufferSize, Unused handle, int side, int trans, int m, int n,      \
      int k, Unused a, int lda, Unused tau, Unused c, int ldc, int* out) {                         \
    return output(out, 1);                                                                         \
  }                                                                                                \
  API(cusolverDn##LETTER##geqrf, LibraryHandle* handle, int m, int n, Address a, int lda,          \
      Address tau, Unused work, int lwork, Address info) {                                         \
    return launch(handle, info, [=] { factorize(m, n, array_at<T>(a), lda, array_at<T>(tau)); });  \
  }                                                                                                \
  API(cusolverDn##LETTER##orgqr, LibraryHandle* handle, int m, int n, int k, Address a, int lda,   \
      Address tau, Unused work, int lwork, Address info) {                                         \
    return launch(handle, info, [=] { form_q(m, n, k, array_at<T>(a), lda, array_at<T>(tau)); });  \
  }                                                                                                \
  API(cusolverDn##LETTER##ormqr, LibraryHandle* handle, int side, int trans, int m, int n, int k,  \
      Address a, int lda, Address tau, Address c, int ldc, Unused work, int lwork, Address info) { \
    if (side != CUBLAS_SIDE_LEFT) {                                                                \
      die("cuSOLVER: unsupported ormqr from the right");                                           \
    }                                                                                              \
    return launch(handle, info, [=] {                                                              \
      multiply_by_q(trans, m, n, k, array_at<T>(a), lda, array_at<T>(tau), array_at<T>(c), ldc);   \
    });                                                                                            \
  }

TYPED_QR(S, float)
TYPED_QR(D, double)

API(cusolverDnCreate, LibraryHandle** out) {
  return output(out, new LibraryHandle);
}

API(cusolverDnSetStream, LibraryHandle* handle, Stream* stream) {
  return output(&handle->stream, stream);
}

API_NO_OP(cusolverDnDestroy);

}  // namespace mockgpu
