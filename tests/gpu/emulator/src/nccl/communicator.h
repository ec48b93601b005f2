// A communicator is a file that all its ranks map. An operation blocks its stream until the other
// ranks reach theirs, or until its own rank aborts the communicator.
#pragma once
#include "cuda/devices.h"
#include "cuda/streams.h"

namespace mockgpu {

constexpr size_t kMaxMessageSize = 1ull << 30;  // the file is sparse

// What one rank contributes to the current collective.
struct Slot {
  std::atomic<u64> barriers_reached;
  u64 gpu;
  int host;         // modelled, in a dry run
  double ready_at;  // likewise
  char call[104];
  char data[kMaxMessageSize];
};

// One message from one rank to another.
struct Mailbox {
  std::atomic<bool> is_full;
  size_t size;
  char data[kMaxMessageSize];
};

class Communicator {
 public:
  Communicator(const std::string& id, int size, int rank);
  // Waits for all ranks to be created, and returns NCCL's status.
  int connect();
  void abort();
  // Stops counting it as live. The object stays, since streams may still use it.
  void release();

  void trace_call(const char* kind, size_t bytes, const std::string& call,
                  u64 last_kernel = 0) const;
  // As in NCCL, operations run in the order of their calls, even in different streams.
  void enqueue(Stream& stream, std::function<void()> operation);

  // Both return false if the communicator was aborted.
  bool barrier();
  bool wait_until(const std::function<bool()>& condition);
  // Makes all ranks evaluate their conditions again.
  void notify();

  Slot& slot(int owner) {
    return slots_[owner];
  }

  Mailbox& mailbox(int sender, int receiver) {
    return mailboxes_[sender * size + receiver];
  }

  const int size;
  const int rank;
  const int device;
  double busy_until = 0;    // the modelled end of the latest collective, in a dry run
  int num_local_ranks = 0;  // on this rank's modelled host, once connected
  const int gpus_per_host = modelled_gpus_per_host();

 private:
  void arrive();
  bool wait_for_arrivals();
  std::string path() const;

  const std::string id_;
  Slot* slots_;
  Mailbox* mailboxes_;
  std::atomic<u32>* changes_;  // a futex
  std::atomic<bool> is_aborted_ = false;
  std::atomic<bool> is_released_ = false;
  std::mutex enqueue_lock_;
  Event last_operation_;
};

// Runs the action at the end of this thread's group, or at once outside a group.
int at_group_end(std::function<int()> action);

size_t nccl_type_size(int type);

}  // namespace mockgpu
