// What every file needs. It is precompiled, so it also includes the standard headers.
#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <cfenv>
#include <cmath>
#include <condition_variable>
#include <cstdint>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <optional>
#include <random>
#include <string>
#include <string_view>
#include <thread>
#include <unordered_map>
#include <vector>

// Defines the exported function `name`, which the emulator itself calls as `api_name`. It takes our
// own types in place of NVIDIA's opaque handles, and may leave out trailing parameters.
#define API_RETURNING(type, name, ...)                                                       \
  extern "C" __attribute__((visibility("default"))) type api_##name(__VA_ARGS__) asm(#name); \
  type api_##name(__VA_ARGS__)
#define API(name, ...)                                                                      \
  extern "C" __attribute__((visibility("default"))) int api_##name(__VA_ARGS__) asm(#name); \
  int api_##name(__VA_ARGS__)

// Exports a function of the same file under a second name.
#define API_ALIAS(name, target)                    \
  extern "C" __attribute__((visibility("default"), \
                            alias(#target))) decltype(api_##target) api_##name asm(#name)

// Exports a function that has nothing to do here.
#define API_NO_OP(name)                                                          \
  extern "C" __attribute__((visibility("default"))) int api_##name() asm(#name); \
  int api_##name() {                                                             \
    return kSuccess;                                                             \
  }

namespace mockgpu {

using u8 = uint8_t;
using u16 = uint16_t;
using u32 = uint32_t;
using u64 = uint64_t;
using i64 = int64_t;
using Address = u64;         // as the program sees it; see cuda/memory.h
using Unused = const void*;  // a pointer parameter that the emulator ignores

constexpr int kSuccess = 0;  // in each of NVIDIA's libraries

// Prints a message and aborts: a status could be swallowed, and the test would pass.
[[noreturn]] __attribute__((format(printf, 1, 2))) void die(const char* format, ...);

// Makes a global that is never destroyed, since TensorFlow calls CUDA while the process exits.
template <class T>
T& leaked() {
  return *new T();
}

// Reinterprets the low bytes of a value.
template <class To, class From>
To bit_cast(From from) {
  To to{};
  memcpy(static_cast<void*>(&to), &from, std::min(sizeof to, sizeof from));
  return to;
}

// The body of an API function with one output parameter.
template <class T, class Value>
int output(T* out, Value value) {
  *out = value;
  return kSuccess;
}

// The body of an API function that destroys a handle.
template <class T>
int destroy(T* handle) {
  delete handle;
  return kSuccess;
}

}  // namespace mockgpu
