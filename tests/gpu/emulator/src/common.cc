#include "common.h"

#include <cstdarg>

namespace mockgpu {

void die(const char* format, ...) {
  char message[2000];
  va_list arguments;
  va_start(arguments, format);
  vsnprintf(message, sizeof message, format, arguments);
  va_end(arguments);
  fprintf(stderr, "mockgpu: %s\n", message);
  abort();
}

}  // namespace mockgpu
