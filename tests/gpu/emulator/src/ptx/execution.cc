#include "ptx/execution.h"

#include "cuda/devices.h"
#include "ptx/arithmetic.h"
#include "ptx/interpreter.h"
#include "rounding.h"

namespace mockgpu {

namespace {

// What the members of a warp operation contribute. The masks have a bit for each lane.
struct Exchange {
  u32 members = 0;
  u32 ballot = 0;
  u64 values[kWarpSize] = {};
};

void shuffle(Thread& thread, int lane, const Exchange& exchange) {
  constexpr int kLaneMask = kWarpSize - 1;
  const Instruction& instruction = *thread.instruction;
  int offset = thread.operand(2) & kLaneMask;
  int clamp = thread.operand(3) & kLaneMask;
  int segment_mask = thread.operand(3) >> 8 & kLaneMask;
  int bound = (lane & segment_mask) | (clamp & ~segment_mask);
  int source = (lane & segment_mask) | (offset & ~segment_mask);
  if (instruction.has(mod_up)) {
    source = lane - offset;
  } else if (instruction.has(mod_down)) {
    source = lane + offset;
  } else if (instruction.has(mod_bfly)) {
    source = lane ^ offset;
  }
  bool is_valid = instruction.has(mod_up) ? source >= bound : source <= bound;
  thread.result() = exchange.values[is_valid ? source : lane];
  thread.registers[instruction.second_result] = is_valid;
}

u32 vote(const Instruction& instruction, const Exchange& exchange) {
  if (instruction.has(mod_ballot)) {
    return exchange.ballot;
  }
  if (instruction.has(mod_any)) {
    return exchange.ballot != 0;
  }
  if (instruction.has(mod_all)) {
    return exchange.ballot == exchange.members;
  }
  return exchange.ballot == 0 || exchange.ballot == exchange.members;  // .uni
}

u64 reduce(const Instruction& instruction, int lane, const Exchange& exchange) {
  u64 total = exchange.values[lane];
  for (int other = 0; other < kWarpSize; other++) {
    if (other != lane && (exchange.members >> other & 1)) {
      total = combine(instruction, total, exchange.values[other]);
    }
  }
  return total;
}

u32 match(const Instruction& instruction, int lane, const Exchange& exchange) {
  if (instruction.has(mod_all)) {
    unsupported(instruction);
  }
  u32 equal = 0;
  for (int other = 0; other < kWarpSize; other++) {
    if (order_integers(exchange.values[other], exchange.values[lane], instruction.type) == kEqual) {
      equal |= 1u << other;
    }
  }
  return equal & exchange.members;
}

// Completes the warp operation at which `leader` waits, if all its members have arrived.
bool try_exchange(Thread* warp, int lane_count, int leader) {
  u32 member_mask = warp[leader].last_operand();
  Operation op = warp[leader].instruction->op;
  Exchange exchange;
  for (int lane = 0; lane < lane_count; lane++) {
    const Thread& thread = warp[lane];
    bool is_member = lane == leader || (member_mask >> lane & 1);
    if (!is_member || thread.state == Thread::kExited) {
      continue;
    }
    if (thread.state != Thread::kWaitsForWarp || thread.instruction->op != op ||
        u32(thread.last_operand()) != member_mask) {
      return false;
    }
    exchange.members |= 1u << lane;
    exchange.values[lane] = thread.operand(1);
    exchange.ballot |= (exchange.values[lane] & 1) << lane;
  }
  for (int lane = 0; lane < lane_count; lane++) {
    if (!(exchange.members >> lane & 1)) {
      continue;
    }
    Thread& thread = warp[lane];
    if (op == op_shfl) {
      shuffle(thread, lane, exchange);
    } else if (op == op_vote) {
      thread.result() = vote(*thread.instruction, exchange);
    } else if (op == op_redux) {
      thread.result() = reduce(*thread.instruction, lane, exchange);
    } else if (op == op_match) {
      thread.result() = match(*thread.instruction, lane, exchange);
    }
    thread.resume();
  }
  return true;
}

void run_warp(Interpreter& interpreter, Thread* warp, int lane_count) {
  bool made_progress = true;
  while (made_progress) {
    made_progress = false;
    for (int lane = 0; lane < lane_count; lane++) {
      if (warp[lane].state == Thread::kRunnable) {
        interpreter.run(warp[lane]);
      }
    }
    for (int lane = 0; lane < lane_count; lane++) {
      if (warp[lane].state == Thread::kWaitsForWarp) {
        made_progress |= try_exchange(warp, lane_count, lane);
      }
    }
  }
}

// Returns false if all threads have exited.
bool release_barrier(const Kernel& kernel, std::vector<Thread>& threads) {
  u32 waiting = 0;
  u32 votes = 0;
  for (const Thread& thread : threads) {
    if (thread.state == Thread::kWaitsForWarp) {
      die("PTX: a warp is stuck at `%s` in %s", std::string(thread.instruction->text).c_str(),
          kernel.name.c_str());
    }
    if (thread.state == Thread::kWaitsForBlock) {
      waiting++;
      votes += thread.last_operand() & 1;
    }
  }
  for (Thread& thread : threads) {
    if (thread.state != Thread::kWaitsForBlock) {
      continue;
    }
    if (thread.instruction->has(mod_popc)) {
      thread.result() = votes;
    } else if (thread.instruction->has(mod_and)) {
      thread.result() = votes == waiting;
    } else if (thread.instruction->has(mod_or)) {
      thread.result() = votes > 0;
    }
    thread.resume();
  }
  return waiting > 0;
}

Dim coordinates(u32 index, Dim size) {
  if (index < size.x) {
    return {index, 0, 0};
  }
  return {index % size.x, index / size.x % size.y, index / size.x / size.y};
}

void store(Dim value, u64* registers) {
  registers[0] = value.x;
  registers[1] = value.y;
  registers[2] = value.z;
}

void set_block_registers(u64* registers, Dim grid, Dim block, u32 block_index) {
  registers[kZero] = 0;
  store(grid, registers + kGridSize);
  store(block, registers + kBlockSize);
  store(coordinates(block_index, grid), registers + kBlockIndex);
}

inline Thread start_thread(const Kernel& kernel, u64* registers, Dim block, u32 index) {
  u32 lane = index % kWarpSize;
  store(coordinates(index, block), registers + kThreadIndex);
  registers[kLaneIndex] = lane;
  registers[kWarpIndex] = index / kWarpSize;
  registers[kLanesBelow] = low_bits(lane);
  registers[kLanesUpTo] = low_bits(lane + 1);
  registers[kLanesAbove] = ~low_bits(lane + 1);
  registers[kLanesFrom] = ~low_bits(lane);
  char* local_memory = reinterpret_cast<char*>(registers + kernel.register_count);
  return {registers, local_memory, kernel.code.data(), Thread::kRunnable};
}

// The order of blocks, warps or threads. Only atomics can tell it.
std::vector<u32> schedule(const Kernel& kernel, size_t count) {
  if (kernel.has_atomics) {
    return summation_order(count);
  }
  std::vector<u32> order(count);
  std::iota(order.begin(), order.end(), 0);
  return order;
}

// In words: a thread's registers, followed by its local memory.
size_t frame_size(const Kernel& kernel) {
  return kernel.register_count + kernel.local_size / sizeof(u64) + 1;
}

// Each thread runs to its end, so all can use one frame.
void run_independent_threads(const Kernel& kernel, Interpreter& interpreter, Dim grid, Dim block) {
  std::vector<u64> frame(frame_size(kernel));
  std::vector<u32> thread_order = schedule(kernel, block.count());
  for (u32 block_index : schedule(kernel, grid.count())) {
    set_block_registers(frame.data(), grid, block, block_index);
    for (u32 index : thread_order) {
      Thread thread = start_thread(kernel, frame.data(), block, index);
      interpreter.run(thread);
    }
  }
}

void run_cooperating_threads(const Kernel& kernel, Interpreter& interpreter, Dim grid, Dim block) {
  int count = block.count();
  std::vector<Thread> threads(count);
  thread_local std::vector<u64> frames;  // megabytes, so kept between kernels
  frames.resize(std::max(frames.size(), count * frame_size(kernel)));
  std::vector<u32> warp_order = schedule(kernel, (count + kWarpSize - 1) / kWarpSize);
  // Always ascending: in CUB's scans a block spins until its predecessors have finished.
  for (u32 block_index = 0; block_index < grid.count(); block_index++) {
    for (int index = 0; index < count; index++) {
      u64* registers = &frames[index * frame_size(kernel)];
      set_block_registers(registers, grid, block, block_index);
      threads[index] = start_thread(kernel, registers, block, index);
    }
    do {
      for (int warp : warp_order) {
        int first = warp * kWarpSize;
        run_warp(interpreter, &threads[first], std::min(kWarpSize, count - first));
      }
    } while (release_barrier(kernel, threads));
  }
}

}  // namespace

void run_grid(const Kernel& kernel, Dim grid, Dim block, char* parameters) {
  thread_local std::vector<char> shared_memory(kWindowSize);
  Interpreter interpreter(kernel, parameters, shared_memory.data());
  if (kernel.synchronizes) {
    run_cooperating_threads(kernel, interpreter, grid, block);
  } else {
    run_independent_threads(kernel, interpreter, grid, block);
  }
}

}  // namespace mockgpu
