// cuDNN's version and handles.
#include "cuda/streams.h"

namespace mockgpu {

constexpr int kMajor = 9;
constexpr int kMinor = 10;
constexpr int kPatch = 2;

API_RETURNING(size_t, cudnnGetVersion) {
  return kMajor * 10000 + kMinor * 100 + kPatch;
}

API(cudnnGetProperty, int part, int* out) {
  return output(out, std::array{kMajor, kMinor, kPatch}.at(part));
}

API_RETURNING(const char*, cudnnGetErrorString) {
  return "refused by the emulated cuDNN";
}

API(cudnnGetLastErrorString, char* out) {
  return output(out, '\0');
}

API(cudnnCreate, LibraryHandle** out) {
  return output(out, new LibraryHandle);
}

API(cudnnSetStream, LibraryHandle* handle, Stream* stream) {
  return output(&handle->stream, stream);
}

API_NO_OP(cudnnDestroy);
API_NO_OP(cudnnGraphVersionCheck);
API_NO_OP(cudnnOpsVersionCheck);
API_NO_OP(cudnnCnnVersionCheck);
API_NO_OP(cudnnAdvVersionCheck);

}  // namespace mockgpu
