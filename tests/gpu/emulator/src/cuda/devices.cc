#include "cuda/devices.h"

#include <cuda.h>
#include <driver_types.h>
#include <unistd.h>

#include <sstream>

#include "dry_run.h"
#include "nccl/static_copy.h"
#include "settings.h"
#include "trace.h"

namespace mockgpu {

namespace {

constexpr int kCudaVersion = 12090;
constexpr int kFirstPciBus = 0xe0;
constexpr int kMaxPushedContexts = 16;
constexpr char kName[] = "Mock GPU";

struct Device {
  int index_on_host;
  u64 identity;
  bool has_context = false;
};

thread_local Context current_context;
thread_local std::array<Context, kMaxPushedContexts> pushed_contexts;
thread_local int pushed_count;

std::vector<Device> find_visible_devices() {
  int installed = integer_setting("MOCKGPU_DEVICES", 2);
  if (installed > kMaxDevices) {
    die("MOCKGPU_DEVICES must be at most %d, but is %d", kMaxDevices, installed);
  }
  char host[256] = {};
  gethostname(host, sizeof host - 1);
  const char* visible = getenv("CUDA_VISIBLE_DEVICES");
  std::istringstream list(visible ? visible : "0,1,2,3,4,5,6,7");
  std::vector<Device> devices;
  int index;
  // As in CUDA, the list ends at its first invalid entry.
  while (list >> index && index >= 0 && index < installed) {
    devices.push_back(
        {index, std::hash<std::string>()(std::string(host) + "/" + std::to_string(index))});
    list.ignore();
  }
  return devices;
}

// As in CUDA, changing CUDA_VISIBLE_DEVICES after a process's first call has no effect.
std::vector<Device>& devices() {
  static std::mutex lock;
  static auto& visible = leaked<std::vector<Device>>();
  static pid_t owner;
  std::lock_guard guard(lock);
  if (owner != getpid()) {
    owner = getpid();
    visible = find_visible_devices();
  }
  return visible;
}

bool exists(int device) {
  return device >= 0 && device < int(devices().size());
}

int capability() {
  return integer_setting("MOCKGPU_CAPABILITY", 75);
}

// What XLA's cost model reads to decide on fusions.
struct Hardware {
  int multiprocessors;
  int memory_clock_khz;
  int memory_bus_bits;
  int cache_bytes;
};

Hardware hardware() {
  constexpr Hardware kSmallest{8, 1'500'000, 256, 4 << 20};  // Grappler ignores smaller GPUs
  constexpr Hardware kT4{40, 5'001'000, 256, 4 << 20};
  constexpr Hardware kH100{132, 2'619'000, 5120, 50 << 20};
  if (!dry_run::is_on()) {
    return kSmallest;
  }
  return capability() >= 90 ? kH100 : kT4;
}

int attribute(int name, int device) {
  switch (name) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
      return capability() / 10;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR:
      return capability() % 10;
    case CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_BLOCK:
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_X:
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_Y:
    case CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_MULTIPROCESSOR:
      return kMaxThreadsPerBlock;
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_Z:
      return 64;
    case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_X:
      return INT32_MAX;
    case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_Y:
    case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_Z:
      return UINT16_MAX;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK:
      return 48 << 10;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN:
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR:
    case CU_DEVICE_ATTRIBUTE_TOTAL_CONSTANT_MEMORY:
    case CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_BLOCK:
    case CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_MULTIPROCESSOR:
      return 64 << 10;
    case CU_DEVICE_ATTRIBUTE_WARP_SIZE:
      return kWarpSize;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT:
      return hardware().multiprocessors;
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCKS_PER_MULTIPROCESSOR:
      return 16;
    case CU_DEVICE_ATTRIBUTE_CLOCK_RATE:
      return 1'500'000;  // kHz
    case CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE:
      return hardware().memory_clock_khz;
    case CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH:
      return hardware().memory_bus_bits;
    case CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE:
      return hardware().cache_bytes;
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_UNIFIED_ADDRESSING:
    case CU_DEVICE_ATTRIBUTE_CONCURRENT_KERNELS:
    case CU_DEVICE_ATTRIBUTE_ASYNC_ENGINE_COUNT:
      return 1;
    case CU_DEVICE_ATTRIBUTE_PCI_BUS_ID:
      return kFirstPciBus + devices().at(device).index_on_host;
    default:
      return 0;
  }
}

}  // namespace

u64 device_memory() {
  return (dry_run::is_on() ? 80ull : 4ull) << 30;
}

int current_device() {
  return current_context ? current_context - 1 : 0;
}

void set_current_device(int device) {
  current_context = context_of(device);
}

u64 device_identity(int device) {
  return devices().at(device).identity;
}

int modelled_gpus_per_host() {
  return std::max(1, integer_setting("MOCKGPU_GPUS_PER_HOST", kMaxDevices));
}

int modelled_host(int device) {
  return devices().at(device).index_on_host / modelled_gpus_per_host();
}

API(cuInit) {
  return devices().empty() ? CUDA_ERROR_NO_DEVICE : CUDA_SUCCESS;
}

API(cuDriverGetVersion, int* out) {
  return output(out, kCudaVersion);
}

API(cuDeviceGetCount, int* out) {
  return output(out, devices().size());
}

API(cuDeviceGet, int* out, int device) {
  if (!exists(device)) {
    return CUDA_ERROR_INVALID_DEVICE;
  }
  return output(out, device);
}

API(cuDeviceGetName, char* out, int size) {
  snprintf(out, size, kName);
  return kSuccess;
}

API(cuDeviceGetUuid, CUuuid* out, int device) {
  return output(out, bit_cast<CUuuid>(device_identity(device)));
}

API(cuDeviceGetPCIBusId, char* out, int size, int device) {
  snprintf(out, size, "0000:%02x:00.0", attribute(CU_DEVICE_ATTRIBUTE_PCI_BUS_ID, device));
  return kSuccess;
}

API(cuDeviceGetAttribute, int* out, int name, int device) {
  return output(out, attribute(name, device));
}

API(cuDeviceTotalMem_v2, u64* out) {
  return output(out, device_memory());
}

API(cuDeviceCanAccessPeer, int* out, int device, int peer) {
  return output(out, device != peer);
}

API(cudaGetDeviceProperties_v2, cudaDeviceProp* out, int device) {
  if (!exists(device)) {
    return cudaErrorInvalidDevice;
  }
  *out = {};
  strcpy(out->name, kName);
  api_cuDeviceGetUuid(&out->uuid, device);
  out->totalGlobalMem = device_memory();
  out->major = attribute(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, device);
  out->minor = attribute(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR, device);
  out->warpSize = kWarpSize;
  out->clockRate = attribute(CU_DEVICE_ATTRIBUTE_CLOCK_RATE, device);
  out->multiProcessorCount = attribute(CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT, device);
  out->maxThreadsPerBlock = kMaxThreadsPerBlock;
  out->l2CacheSize = attribute(CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE, device);
  out->maxThreadsPerMultiProcessor =
      attribute(CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_MULTIPROCESSOR, device);
  out->sharedMemPerBlock = attribute(CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK, device);
  out->sharedMemPerMultiprocessor =
      attribute(CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR, device);
  out->regsPerMultiprocessor =
      attribute(CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_MULTIPROCESSOR, device);
  out->memoryClockRate = attribute(CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE, device);
  out->memoryBusWidth = attribute(CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH, device);
  for (int axis = 0; axis < 3; axis++) {
    out->maxThreadsDim[axis] = attribute(CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_X + axis, device);
    out->maxGridSize[axis] = attribute(CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_X + axis, device);
  }
  return kSuccess;
}

API(cuDevicePrimaryCtxGetState, int device, u32* flags, int* is_active) {
  *flags = 0;
  *is_active = devices().at(device).has_context;
  return kSuccess;
}

API(cuDevicePrimaryCtxRetain, Context* out, int device) {
  redirect_static_nccl();
  trace("context", device);
  devices().at(device).has_context = true;
  return output(out, context_of(device));
}

API(cuCtxGetCurrent, Context* out) {
  return output(out, current_context);
}

API(cuCtxSetCurrent, Context context) {
  current_context = context;
  return kSuccess;
}

API(cuCtxPushCurrent_v2, Context context) {
  pushed_contexts.at(pushed_count++) = current_context;
  current_context = context;
  return kSuccess;
}

API(cuCtxPopCurrent_v2, Context* out) {
  if (out) {
    *out = current_context;
  }
  current_context = pushed_contexts.at(--pushed_count);
  return kSuccess;
}

API(cuCtxGetDevice, int* out) {
  return output(out, current_device());
}

API(cudaSetDevice, int device) {
  if (!exists(device)) {
    return cudaErrorInvalidDevice;
  }
  set_current_device(device);
  return kSuccess;
}

API_RETURNING(const char*, cudaGetErrorString, int error) {
  switch (error) {
    case cudaSuccess:
      return "no error";
    case cudaErrorInvalidValue:
      return "invalid argument";
    case cudaErrorNoDevice:
      return "no CUDA-capable device is detected";
    case cudaErrorInvalidDevice:
      return "invalid device ordinal";
    default:
      return "error in the emulated CUDA";
  }
}

API(cuGetErrorString, int error, const char** out) {
  return output(out, api_cudaGetErrorString(error));
}

API_ALIAS(cuGetErrorName, cuGetErrorString);
API_ALIAS(cudaGetErrorName, cudaGetErrorString);
API_ALIAS(cuDeviceGetUuid_v2, cuDeviceGetUuid);
API_ALIAS(cudaDriverGetVersion, cuDriverGetVersion);
API_ALIAS(cudaRuntimeGetVersion, cuDriverGetVersion);
API_ALIAS(cudaGetDeviceCount, cuDeviceGetCount);
API_ALIAS(cudaGetDevice, cuCtxGetDevice);
API_ALIAS(cudaDeviceGetAttribute, cuDeviceGetAttribute);
API_NO_OP(cuDevicePrimaryCtxSetFlags_v2);
API_NO_OP(cuDevicePrimaryCtxRelease_v2);
API_NO_OP(cuCtxEnablePeerAccess);
API_NO_OP(cudaGetLastError);
API_NO_OP(cudaPeekAtLastError);
API_NO_OP(cudaDeviceSetSharedMemConfig);

}  // namespace mockgpu
