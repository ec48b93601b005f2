// The MOCKGPU_* variables. None is read when the library loads: a process may be forked from one
// that imported TensorFlow, and get its environment afterwards.
#pragma once
#include "common.h"

namespace mockgpu {

int integer_setting(const char* name, int fallback);

// Reads the variables behind the two functions below, unless control.py has set them. Streams must
// not read the environment themselves, since the program may be changing it.
void read_stream_settings();
int jitter_microseconds();
int rounding_seed();

}  // namespace mockgpu
