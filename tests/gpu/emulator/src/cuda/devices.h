// Devices and their contexts. A device is an index among the process's visible GPUs.
#pragma once
#include "common.h"

namespace mockgpu {

constexpr int kMaxDevices = 8;
constexpr int kMaxThreadsPerBlock = 1024;
constexpr int kWarpSize = 32;

// Each device has only its primary context. 0 is no context.
using Context = u64;

inline Context context_of(int device) {
  return device + 1;
}

u64 device_memory();

int current_device();
void set_current_device(int device);

// The same in all processes that use this GPU, and different on another host.
u64 device_identity(int device);

// A dry run models the installed GPUs as hosts of this many each.
int modelled_gpus_per_host();
int modelled_host(int device);

}  // namespace mockgpu
