#include "dry_run.h"

#include "counters.h"
#include "settings.h"

namespace mockgpu::dry_run {

constexpr size_t kMaxCopiedBytes = 64 << 10;
static std::atomic<double> seconds_per_flop;
static std::atomic<double> seconds_per_byte;
static std::atomic<double> seconds_per_network_byte;
static std::atomic<bool> reads_zeros;
static std::atomic<bool> assumes_finite;
// Flags that are read before a step's first product cannot be about its gradients.
static std::atomic<bool> has_skipped_arithmetic;

bool is_on() {
  static const bool setting = integer_setting("MOCKGPU_DRY_RUN", 0);
  return setting;
}

bool skips(size_t bytes) {
  return is_on() && bytes > kMaxCopiedBytes;
}

double add_arithmetic(int device, double flops) {
  count("arithmetic", device, flops);
  has_skipped_arithmetic = true;
  return flops * seconds_per_flop;
}

double all_reduce_seconds(double bytes) {
  return bytes * seconds_per_byte;
}

double network_seconds(double bytes) {
  return bytes * seconds_per_network_byte;
}

std::optional<u8> substitute_for_read(size_t bytes) {
  if (!is_on()) {
    return std::nullopt;
  }
  if (skips(bytes) || reads_zeros) {
    return 0;
  }
  if (bytes == sizeof(bool) && assumes_finite && has_skipped_arithmetic) {
    return 1;
  }
  return std::nullopt;
}

API(mockgpu_set_durations, double per_flop, double per_byte, double per_network_byte) {
  seconds_per_flop = per_flop;
  seconds_per_byte = per_byte;
  seconds_per_network_byte = per_network_byte;
  return kSuccess;
}

API(mockgpu_assume_finite, int is_enabled) {
  has_skipped_arithmetic = false;
  assumes_finite = is_enabled;
  return kSuccess;
}

API(mockgpu_read_zeros, int is_enabled) {
  reads_zeros = is_enabled;
  return kSuccess;
}

}  // namespace mockgpu::dry_run
