#include "cuda/streams.h"

#include <cuda.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "cuda/devices.h"
#include "dry_run.h"
#include "settings.h"
#include "trace.h"

namespace mockgpu {

namespace {

std::atomic<u64> num_kernels = 0;
std::atomic<u64> last_allowed_kernel = UINT64_MAX;
std::atomic<i64> num_live_streams = 0;  // without the default streams
std::atomic<i64> num_live_events = 0;
std::recursive_mutex streams_lock;
auto& streams = leaked<std::vector<Stream*>>();

// TensorFlow polls events every 10 microseconds, which takes the CPU from the kernels it waits for.
// Blocking here would hold its lock, so a thread that polls in vain gets longer sleeps.
void pace_polling(bool made_progress) {
  constexpr u64 kFastPolls = 8;
  constexpr u64 kSlowSlackNanoseconds = 500'000;
  constexpr u64 kDryRunSlackNanoseconds = 50'000;  // Linux's default, since waits are timed
  constexpr u64 kDefaultSlack = 0;
  thread_local u64 misses;
  if (made_progress) {
    if (misses >= kFastPolls) {
      prctl(PR_SET_TIMERSLACK, kDefaultSlack);
    }
    misses = 0;
  } else if (++misses == kFastPolls) {
    prctl(PR_SET_TIMERSLACK, dry_run::is_on() ? kDryRunSlackNanoseconds : kSlowSlackNanoseconds);
  }
}

}  // namespace

bool Event::is_complete() const {
  return !stream || stream->finished_ >= position;
}

void Event::wait() const {
  if (is_complete()) {
    return;
  }
  std::unique_lock guard(stream->lock_);
  while (!is_complete()) {
    stream->earliest_awaited_ = std::min(stream->earliest_awaited_, position);
    stream->progressed_.wait(guard);
  }
}

Stream::Stream(int device) : device(device) {
  read_stream_settings();
  std::lock_guard guard(streams_lock);
  streams.push_back(this);
}

void Stream::push(std::function<void()> work) {
  std::call_once(thread_started_, [this] { std::thread(&Stream::run, this).detach(); });
  {
    std::lock_guard guard(lock_);
    queue_.push_back(std::move(work));
    pushed_++;
  }
  has_work_.notify_one();
}

u64 Stream::trace_launch(std::string_view name) {
  constexpr size_t kMaxNameLength = 200;  // Eigen's run to thousands of characters
  u64 number = ++num_kernels;
  trace("launch", device, 0, name.substr(0, kMaxNameLength), number);
  return number;
}

void Stream::launch(std::string_view name, std::function<void()> work) {
  u64 number = trace_launch(name);
  push([number, work = std::move(work)] {
    while (number > last_allowed_kernel) {
      usleep(1000);
    }
    work();
  });
  last_kernel_ = number;
}

void Stream::launch_library(std::string_view name, std::function<void()> work, double flops) {
  if (dry_run::is_on()) {
    skip(name, flops);
  } else {
    launch(name, std::move(work));
  }
}

void Stream::skip(std::string_view name, double flops) {
  u64 number = trace_launch(name);
  double seconds = flops > 0 ? dry_run::add_arithmetic(device, flops) : 0;
  if (seconds > 0) {
    push([this, seconds, called_at = now()] { occupy_until(modelled_start(called_at) + seconds); });
  }
  last_kernel_ = number;
}

double Stream::modelled_start(double called_at) {
  return std::max(called_at, timeline_.end_of());
}

void Stream::occupy_until(double end) {
  timeline_.occupy(finished_ + 1, end);
}

Event Stream::record() {
  return {this, pushed_, last_kernel_};
}

void Stream::wait_for(Event event) {
  if (!event.is_complete()) {
    push([this, event] {
      event.wait();
      if (dry_run::is_on()) {
        occupy_until(event.stream->timeline_.end_of(event.position));
      }
    });
  }
  std::lock_guard guard(lock_);
  last_kernel_ = std::max<u64>(last_kernel_, event.last_kernel);
}

void Stream::run() {
  prctl(PR_SET_NAME, "mockgpu stream");
  fesetenv(FE_DFL_ENV);  // TensorFlow's threads flush denormals, and this one would inherit that
  set_current_device(device);
  std::minstd_rand random(gettid());
  std::unique_lock guard(lock_);
  while (true) {
    has_work_.wait(guard, [this] { return !queue_.empty(); });
    auto work = std::move(queue_.front());
    queue_.pop_front();
    guard.unlock();
    int jitter = jitter_microseconds();
    if (jitter > 0) {
      usleep(random() % jitter);
    }
    work();
    guard.lock();
    finished_++;
    if (finished_ >= earliest_awaited_) {
      earliest_awaited_ = UINT64_MAX;
      progressed_.notify_all();
    }
  }
}

Stream& resolve(Stream* handle) {
  if (u64(handle) > u64(CU_STREAM_PER_THREAD)) {
    return *handle;
  }
  static Stream* defaults[kMaxDevices];
  std::lock_guard guard(streams_lock);
  Stream*& stream = defaults[current_device()];
  if (!stream) {
    stream = new Stream(current_device());
  }
  return *stream;
}

void synchronize_device() {
  std::vector<Event> ends;
  {
    std::lock_guard guard(streams_lock);
    for (Stream* stream : streams) {
      if (stream->device == current_device()) {
        ends.push_back(stream->record());
      }
    }
  }
  for (const Event& end : ends) {
    end.wait();
  }
}

API(mockgpu_hold_kernels_after, u64 number) {
  last_allowed_kernel = number;
  return kSuccess;
}

API(mockgpu_live_streams, i64* out) {
  return output(out, num_live_streams.load());
}

API(mockgpu_live_events, i64* out) {
  return output(out, num_live_events.load());
}

API(cuCtxGetStreamPriorityRange, int* least, int* greatest) {
  if (least) {
    *least = 0;
  }
  if (greatest) {
    *greatest = -5;
  }
  return kSuccess;
}

API(cuCtxSynchronize) {
  trace("sync", current_device(), 0, "device");
  synchronize_device();
  return kSuccess;
}

API(cuStreamCreate, Stream** out) {
  num_live_streams++;
  return output(out, new Stream(current_device()));
}

// The object stays, since its queue may hold work and events may point to it.
API(cuStreamDestroy_v2) {
  num_live_streams--;
  return kSuccess;
}

API(cuStreamSynchronize, Stream* stream) {
  trace("sync", resolve(stream).device, 0, "stream");
  resolve(stream).record().wait();
  return kSuccess;
}

API(cuStreamQuery, Stream* stream) {
  return resolve(stream).record().is_complete() ? CUDA_SUCCESS : CUDA_ERROR_NOT_READY;
}

API(cuStreamGetCtx, Stream* stream, Context* out) {
  return output(out, context_of(resolve(stream).device));
}

API(cuStreamIsCapturing, Unused stream, int* out) {
  return output(out, CU_STREAM_CAPTURE_STATUS_NONE);
}

API(cuStreamWaitEvent, Stream* stream, Event* event) {
  // A copy, since the event may be recorded again before the stream gets there.
  resolve(stream).wait_for(*event);
  return kSuccess;
}

API(cuLaunchHostFunc, Stream* stream, void (*function)(void*), void* data) {
  resolve(stream).push([=] { function(data); });
  return kSuccess;
}

API(cuStreamAddCallback, Stream* stream, void (*function)(Stream*, int, void*), void* data) {
  resolve(stream).push([=] { function(stream, kSuccess, data); });
  return kSuccess;
}

API(cuEventCreate, Event** out) {
  num_live_events++;
  return output(out, new Event);
}

API(cuEventDestroy_v2, Event* event) {
  num_live_events -= event != nullptr;
  return destroy(event);
}

API(cuEventRecord, Event* event, Stream* stream) {
  pace_polling(true);
  return output(event, resolve(stream).record());
}

API(cuEventQuery, Event* event) {
  if (event->stream && !event->was_polled) {
    event->was_polled = true;
    trace("poll", event->stream->device, 0, "", event->last_kernel);
  }
  bool is_complete = event->is_complete();
  pace_polling(is_complete);
  return is_complete ? CUDA_SUCCESS : CUDA_ERROR_NOT_READY;
}

API(cuEventSynchronize, Event* event) {
  trace("sync", current_device(), 0, "event");
  Event recorded = *event;
  recorded.wait();
  return kSuccess;
}

API(cuEventElapsedTime, float* milliseconds) {
  return output(milliseconds, 1);
}

API_ALIAS(cuStreamCreateWithPriority, cuStreamCreate);
API_ALIAS(cuStreamGetCaptureInfo_v2, cuStreamIsCapturing);
API_ALIAS(cudaDeviceGetStreamPriorityRange, cuCtxGetStreamPriorityRange);
API_ALIAS(cudaDeviceSynchronize, cuCtxSynchronize);
API_ALIAS(cudaStreamCreateWithPriority, cuStreamCreate);
API_ALIAS(cudaStreamSynchronize, cuStreamSynchronize);
API_ALIAS(cudaStreamQuery, cuStreamQuery);
API_ALIAS(cudaStreamWaitEvent, cuStreamWaitEvent);
API_ALIAS(cudaEventCreate, cuEventCreate);
API_ALIAS(cudaEventCreateWithFlags, cuEventCreate);
API_ALIAS(cudaEventDestroy, cuEventDestroy_v2);
API_ALIAS(cudaEventRecord, cuEventRecord);
API_ALIAS(cudaEventQuery, cuEventQuery);
API_ALIAS(cudaEventSynchronize, cuEventSynchronize);

}  // namespace mockgpu
