// NCCL's collectives. Where the ranks' calls differ, NCCL hangs or corrupts data; these abort.
#include <nccl.h>

#include "counters.h"
#include "cuda/memory.h"
#include "dry_run.h"
#include "nccl/communicator.h"
#include "numbers.h"

namespace mockgpu {

namespace {

struct Call {
  const char* name;
  Address send;
  Address receive;
  size_t count;  // of what each rank sends
  int type;
  int option;  // the root if there is one, else the reduction
};

template <class T>
T reduce_pair(T left, T right, int op) {
  switch (op) {
    case ncclSum:
    case ncclAvg:
      return left + right;
    case ncclProd:
      return left * right;
    case ncclMax:
      return std::max(left, right);
    case ncclMin:
      return std::min(left, right);
    default:
      die("NCCL: unsupported reduction %d", op);
  }
}

// In rank order, whatever the rounding seed: NCCL gives all ranks the same bits.
template <class T>
void reduce_as(Communicator* comm, char* out, size_t first, size_t count, int op) {
  T* totals = reinterpret_cast<T*>(out);
  std::copy_n(reinterpret_cast<T*>(comm->slot(0).data) + first, count, totals);
  for (int rank = 1; rank < comm->size; rank++) {
    const T* values = reinterpret_cast<T*>(comm->slot(rank).data) + first;
    for (size_t i = 0; i < count; i++) {
      totals[i] = reduce_pair(totals[i], values[i], op);
    }
  }
  if (op == ncclAvg) {
    for (size_t i = 0; i < count; i++) {
      totals[i] = totals[i] / comm->size;
    }
  }
}

void reduce(Communicator* comm, char* out, size_t first, size_t count, int type, int op) {
  static constexpr std::pair<int, decltype(&reduce_as<float>)> kReducers[] = {
      {ncclInt8, reduce_as<int8_t>},     {ncclUint8, reduce_as<u8>},
      {ncclInt32, reduce_as<int32_t>},   {ncclUint32, reduce_as<u32>},
      {ncclInt64, reduce_as<i64>},       {ncclUint64, reduce_as<u64>},
      {ncclFloat16, reduce_as<Float16>}, {ncclBfloat16, reduce_as<BFloat16>},
      {ncclFloat32, reduce_as<float>},   {ncclFloat64, reduce_as<double>}};
  for (auto [reducer_type, reducer] : kReducers) {
    if (reducer_type == type) {
      reducer(comm, out, first, count, op);
    }
  }
}

// NCCL launches the collectives of a group together.
void count_group(int device) {
  thread_local bool is_counted[kMaxDevices];
  if (!is_counted[device]) {
    is_counted[device] = true;
    count("nccl_group", device);
    at_group_end([device] { return output(&is_counted[device], false); });
  }
}

// The size of an all-reduce that sends as much. It passes over the whole buffer twice, and the
// other collectives once.
size_t all_reduce_bytes(std::string_view name, size_t bytes, int num_ranks) {
  size_t whole = name == "AllGather" ? bytes * num_ranks : bytes;
  return name == "AllReduce" ? whole : whole / 2;
}

// This is NCCL at its best: it crosses the network once, and uses both kinds of links at a time.
// A host's GPUs have equal shares of its network link.
double modelled_seconds(size_t bytes, const Communicator& comm) {
  double within = comm.num_local_ranks > 1 ? dry_run::all_reduce_seconds(bytes) : 0;
  if (comm.num_local_ranks == comm.size) {
    return within;
  }
  double share = double(comm.num_local_ranks) / comm.gpus_per_host;
  return std::max(within, dry_run::network_seconds(bytes) / share);
}

double last_arrival(Communicator* comm) {
  double time = 0;
  for (int rank = 0; rank < comm->size; rank++) {
    time = std::max(time, comm->slot(rank).ready_at);
  }
  return time;
}

// `receive` computes this rank's result once all slots are filled.
int collective(Call call, Communicator* comm, Stream* handle, std::function<void(char*)> receive) {
  Stream& stream = resolve(handle);
  size_t bytes = call.count * nccl_type_size(call.type);
  bool moves_data = !dry_run::skips(bytes);
  if (stream.device != comm->device || (moves_data && bytes > kMaxMessageSize)) {
    return ncclInvalidArgument;
  }
  const char* input = bytes_on_device(call.send, comm->device, call.name);
  char* out = bytes_on_device(call.receive, comm->device, call.name);
  char text[sizeof Slot::call];
  snprintf(text, sizeof text, "%s:count=%zu,type=%d,option=%d", call.name, call.count, call.type,
           call.option);
  u64 last_kernel = stream.record().last_kernel;
  comm->trace_call("nccl", bytes, text, last_kernel);
  size_t sent_bytes = all_reduce_bytes(call.name, bytes, comm->size);
  if (comm->num_local_ranks < comm->size) {
    comm->trace_call("network", sent_bytes / comm->num_local_ranks, text, last_kernel);
  }
  count_group(comm->device);
  double seconds = modelled_seconds(sent_bytes, *comm);
  comm->enqueue(stream, [=, &stream, called_at = now()] {
    Slot& own = comm->slot(comm->rank);
    strcpy(own.call, text);
    own.ready_at = std::max(stream.modelled_start(called_at), comm->busy_until);
    if (input && moves_data) {
      memcpy(own.data, input, bytes);
    }
    if (!comm->barrier()) {
      return;
    }
    for (int rank = 0; rank < comm->size; rank++) {
      if (strcmp(text, comm->slot(rank).call) != 0) {
        die("NCCL order: rank %d calls %s, rank %d %s", comm->rank, text, rank,
            comm->slot(rank).call);
      }
    }
    if (moves_data) {
      receive(out);
    }
    comm->busy_until = last_arrival(comm) + seconds;
    comm->barrier();  // no slot may be reused while another rank reads it
    if (dry_run::is_on()) {
      stream.occupy_until(comm->busy_until);
    }
  });
  return kSuccess;
}

}  // namespace

API(ncclAllReduce, Address send, Address receive, size_t count, int type, int op,
    Communicator* comm, Stream* stream) {
  Call call{"AllReduce", send, receive, count, type, op};
  return collective(call, comm, stream, [=](char* out) { reduce(comm, out, 0, count, type, op); });
}

API(ncclReduce, Address send, Address receive, size_t count, int type, int op, int root,
    Communicator* comm, Stream* stream) {
  if (root < 0 || root >= comm->size) {
    return ncclInvalidArgument;
  }
  Call call{"Reduce", send, comm->rank == root ? receive : 0, count, type, root};
  return collective(call, comm, stream, [=](char* out) {
    if (comm->rank == root) {
      reduce(comm, out, 0, count, type, op);
    }
  });
}

API(ncclReduceScatter, Address send, Address receive, size_t count, int type, int op,
    Communicator* comm, Stream* stream) {
  Call call{"ReduceScatter", send, receive, count * comm->size, type, op};
  return collective(call, comm, stream,
                    [=](char* out) { reduce(comm, out, count * comm->rank, count, type, op); });
}

API(ncclAllGather, Address send, Address receive, size_t count, int type, Communicator* comm,
    Stream* stream) {
  Call call{"AllGather", send, receive, count, type, 0};
  size_t bytes = count * nccl_type_size(type);
  return collective(call, comm, stream, [=](char* out) {
    for (int rank = 0; rank < comm->size; rank++) {
      memcpy(out + rank * bytes, comm->slot(rank).data, bytes);
    }
  });
}

API(ncclBroadcast, Address send, Address receive, size_t count, int type, int root,
    Communicator* comm, Stream* stream) {
  if (root < 0 || root >= comm->size) {
    return ncclInvalidArgument;
  }
  Call call{"Broadcast", comm->rank == root ? send : 0, receive, count, type, root};
  return collective(call, comm, stream, [=](char* out) {
    memcpy(out, comm->slot(root).data, count * nccl_type_size(type));
  });
}

API(ncclBcast, Address buffer, size_t count, int type, int root, Communicator* comm,
    Stream* stream) {
  return api_ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

}  // namespace mockgpu
