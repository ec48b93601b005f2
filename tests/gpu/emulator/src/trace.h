// One line per call in $MOCKGPU_TRACE/<pid>.trace, which trace.py reads.
#pragma once
#include "common.h"

namespace mockgpu {

void trace(const char* kind, int device, u64 bytes = 0, std::string_view detail = "",
           u64 last_kernel = 0);

}  // namespace mockgpu
