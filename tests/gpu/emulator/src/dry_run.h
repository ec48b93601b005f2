// The dry-run mode, which shows what a large model costs instead of computing its values. Small
// kernels and copies still run, since shapes, counters and seeds pass through them.
#pragma once
#include "common.h"

namespace mockgpu::dry_run {

// The first call reads MOCKGPU_DRY_RUN. It precedes the first stream; see settings.h.
bool is_on();

// Whether a copy, fill or message of this size leaves memory untouched.
bool skips(size_t bytes);

// Accounts for a matrix product or convolution, and returns its modelled duration in seconds.
double add_arithmetic(int device, double flops);

// The duration of an all-reduce within a host, and of one that has the link between hosts to itself.
double all_reduce_seconds(double bytes);
double network_seconds(double bytes);

// The byte that fills the target of a copy to the host, if it must not get the device's bytes.
std::optional<u8> substitute_for_read(size_t bytes);

}  // namespace mockgpu::dry_run
