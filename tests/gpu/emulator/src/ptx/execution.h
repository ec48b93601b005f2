// Schedules the threads of a kernel. Blocks run one after another.
#pragma once
#include "ptx/instruction.h"

namespace mockgpu {

struct Dim {
  u32 x;
  u32 y;
  u32 z;

  u64 count() const {
    return u64(x) * y * z;
  }
};

void run_grid(const Kernel& kernel, Dim grid, Dim block, char* parameters);

}  // namespace mockgpu
