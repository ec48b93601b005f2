#include "settings.h"

namespace mockgpu {

constexpr int kUnset = INT32_MIN;
static std::atomic<int> jitter = kUnset;
static std::atomic<int> rounding = kUnset;

int integer_setting(const char* name, int fallback) {
  const char* text = getenv(name);
  if (!text || !*text) {
    return fallback;
  }
  char* end;
  i64 value = strtoll(text, &end, 10);
  if (*end || value < 0 || value > INT32_MAX) {
    die("%s must be a non-negative integer, but is '%s'", name, text);
  }
  return value;
}

void read_stream_settings() {
  if (jitter == kUnset) {
    jitter = integer_setting("MOCKGPU_JITTER_US", 0);
  }
  if (rounding == kUnset) {
    rounding = integer_setting("MOCKGPU_ROUNDING", 0);
  }
}

int jitter_microseconds() {
  return jitter;
}

int rounding_seed() {
  return rounding;
}

API(mockgpu_set_jitter, int microseconds) {
  jitter = microseconds;
  return kSuccess;
}

API(mockgpu_set_rounding, int seed) {
  rounding = seed;
  return kSuccess;
}

}  // namespace mockgpu
