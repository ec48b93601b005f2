// Runs one thread of a kernel, until it ends or must wait for its warp or block.
#pragma once
#include "ptx/instruction.h"

namespace mockgpu {

struct Thread {
  enum State { kRunnable, kWaitsForWarp, kWaitsForBlock, kExited };

  u64* registers;
  char* local_memory;
  const Instruction* instruction;
  State state;

  u64 operand(int index) const {
    return instruction->operands[index].value(registers);
  }

  u64 last_operand() const {
    return operand(instruction->operand_count - 1);
  }

  u64& result(int index = 0) {
    return registers[instruction->operands[index].reg];
  }

  void resume() {
    instruction++;
    state = kRunnable;
  }
};

class Interpreter {
 public:
  Interpreter(const Kernel& kernel, char* parameters, char* shared_memory);
  void run(Thread& thread);

 private:
  char* access(const Instruction& instruction, const Thread& thread, Address address, int size);
  void check_foreign_access(const Instruction& instruction, Address address, int size);
  void run_general(Thread& thread);
  void load_vector(Thread& thread);
  void store_vector(Thread& thread);
  void update_atomically(Thread& thread);

  const Kernel& kernel_;
  char* const parameters_;
  char* const shared_memory_;
  const int device_;
  bool has_accessed_peer_ = false;
};

}  // namespace mockgpu
