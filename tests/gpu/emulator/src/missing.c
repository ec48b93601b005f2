// Every function that TensorFlow can call and the emulator lacks prints its name once, and fails.
#include <stdio.h>

enum { kFailure = 3 };  // an error in each of NVIDIA's libraries

static int report(const char* name, int* was_reported) {
  if (!*was_reported) {
    fprintf(stderr, "mockgpu: missing %s\n", name);
  }
  *was_reported = 1;
  return kFailure;
}

#define MISSING(name)                    \
  __attribute__((weak)) int name() {     \
    static int was_reported;             \
    return report(#name, &was_reported); \
  }

#include "missing.inc"
