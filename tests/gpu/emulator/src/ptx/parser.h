// Turns the text of a kernel into instructions, and inlines the functions that it calls.
#pragma once
#include "ptx/module.h"

namespace mockgpu {

Kernel parse_kernel(Module& module, Token name);

}  // namespace mockgpu
