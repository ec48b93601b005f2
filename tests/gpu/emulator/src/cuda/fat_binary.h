// nvcc's container for the machine code and PTX of one source file.
#pragma once
#include "common.h"

namespace mockgpu {

// Returns the PTX of an image, which is a fat binary or already PTX.
std::string extract_ptx(const void* image);

}  // namespace mockgpu
