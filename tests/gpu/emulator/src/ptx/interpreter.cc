#include "ptx/interpreter.h"

#include "cuda/memory.h"
#include "ptx/arithmetic.h"
#include "trace.h"

namespace mockgpu {

static inline u64 load(const void* from, Type type) {
  switch (type.size()) {
    case 8:
      return *static_cast<const u64*>(from);
    case 4:
      return *static_cast<const u32*>(from);
    case 2:
      return *static_cast<const u16*>(from);
    default:
      return *static_cast<const u8*>(from);
  }
}

// A mov that splits a register into a vector, or joins one.
static void move_vector(Thread& thread) {
  int count = thread.instruction->operand_count - 1;
  int width = thread.instruction->type.width / count;
  if (thread.instruction->has_vector_result) {
    u64 whole = thread.last_operand();
    for (int i = 0; i < count; i++) {
      thread.result(i) = whole >> i * width;
    }
  } else {
    u64 whole = 0;
    for (int i = 0; i < count; i++) {
      whole |= (thread.operand(i + 1) & low_bits(width)) << i * width;
    }
    thread.result() = whole;
  }
}

Interpreter::Interpreter(const Kernel& kernel, char* parameters, char* shared_memory)
    : kernel_(kernel),
      parameters_(parameters),
      shared_memory_(shared_memory),
      device_(current_device()) {}

inline char* Interpreter::access(const Instruction& instruction, const Thread& thread,
                                 Address address, int size) {
  if (instruction.has(mod_shared)) {
    address = u32(address);
  }
  if (device_of(address) == device_ && (address & (size - 1)) == 0) {
    return bytes_at(address);
  }
  if (address - kParametersBase < kernel_.parameters_size) {
    return parameters_ + (address - kParametersBase);
  }
  if (address - kLocalBase < kernel_.local_size) {
    return thread.local_memory + (address - kLocalBase);
  }
  if (address - kSharedBase < kWindowSize) {
    return shared_memory_ + (address - kSharedBase);
  }
  check_foreign_access(instruction, address, size);
  return bytes_at(address);
}

// Besides its own GPU's memory, a kernel may use a peer's and pinned host memory.
void Interpreter::check_foreign_access(const Instruction& instruction, Address address, int size) {
  if (is_pageable(address) || address % size != 0) {
    die("%s address %lx at `%s` in %s", is_pageable(address) ? "illegal" : "misaligned", address,
        std::string(instruction.text).c_str(), kernel_.name.c_str());
  }
  if (!is_pinned(address) && !has_accessed_peer_) {
    has_accessed_peer_ = true;
    trace("peer_access", device_, 0, kernel_.name);
  }
}

void Interpreter::load_vector(Thread& thread) {
  Type type = thread.instruction->type;
  int count = thread.instruction->operand_count - 1;
  const char* from =
      access(*thread.instruction, thread, thread.last_operand(), count * type.size());
  for (int i = 0; i < count; i++) {
    thread.result(i) = extend(load(from + i * type.size(), type), type);
  }
}

void Interpreter::store_vector(Thread& thread) {
  int size = thread.instruction->type.size();
  int count = thread.instruction->operand_count - 1;
  char* to = access(*thread.instruction, thread, thread.operand(0), count * size);
  for (int i = 0; i < count; i++) {
    u64 word = thread.operand(i + 1);
    memcpy(to + i * size, &word, size);
  }
}

// Atomic within a kernel, since only one of its threads runs at a time.
void Interpreter::update_atomically(Thread& thread) {
  const Instruction& instruction = *thread.instruction;
  bool has_result = instruction.op == op_atom;
  int first = has_result ? 1 : 0;
  int scalar_operand_count = first + (instruction.has(mod_cas) ? 3 : 2);
  if (instruction.operand_count != scalar_operand_count) {
    unsupported(instruction);
  }
  char* target = access(instruction, thread, thread.operand(first), instruction.type.size());
  u64 old = load(target, instruction.type);
  u64 updated = combine(instruction, old, thread.operand(first + 1), thread.operand(first + 2));
  memcpy(target, &updated, instruction.type.size());
  if (has_result) {
    thread.result() = old;
  }
}

void Interpreter::run_general(Thread& thread) {
  const Instruction& instruction = *thread.instruction;
  switch (instruction.op) {
    case op_mov:
      return move_vector(thread);
    case op_ld:
    case op_ldu:
      return load_vector(thread);
    case op_st:
      return store_vector(thread);
    case op_atom:
    case op_red:
      return update_atomically(thread);
    case op_membar:
    case op_fence:
    case op_nanosleep:
    case op_griddepcontrol:
      return;
    case op_unknown:
      die("PTX: cannot run `%s` in %s", std::string(instruction.text).c_str(),
          kernel_.name.c_str());
    default:
      if (instruction.synchronizes()) {
        thread.state =
            instruction.is_warp_operation() ? Thread::kWaitsForWarp : Thread::kWaitsForBlock;
      } else {
        compute(instruction, thread.registers);
      }
  }
}

void Interpreter::run(Thread& thread) {
  u64* registers = thread.registers;
  const Instruction* next = thread.instruction;
  while (true) {
    const Instruction& instruction = *next++;
    if (!(instruction.guard.value(registers) & 1)) {
      continue;
    }
    auto operand = [&](int index) { return instruction.operands[index].value(registers); };
    auto float_operand = [&](int index) {
      return decode_float32(operand(index), instruction.has(mod_ftz));
    };
    auto encode = [&](float value) { return encode_float32(value, instruction.has(mod_ftz)); };
    const Type& type = instruction.type;
    u64& result = registers[instruction.operands[0].reg];
    switch (instruction.fast_path) {
      case FastPath::kMove:
        result = operand(1);
        break;
      case FastPath::kBranch:
        next = &kernel_.code[instruction.operands[0].offset];
        break;
      case FastPath::kExit:
        thread.state = Thread::kExited;
        return;
      case FastPath::kSelect:
        result = operand(3) & 1 ? operand(1) : operand(2);
        break;
      case FastPath::kLoad:
        result = extend(load(access(instruction, thread, operand(1), type.size()), type), type);
        break;
      case FastPath::kLoadParameter:
        result = extend(load(parameters_ + (operand(1) - kParametersBase), type), type);
        break;
      case FastPath::kStore32:
        *reinterpret_cast<u32*>(access(instruction, thread, operand(0), sizeof(u32))) = operand(1);
        break;
      case FastPath::kAdd:
        result = operand(1) + operand(2);
        break;
      case FastPath::kSubtract:
        result = operand(1) - operand(2);
        break;
      case FastPath::kMultiplyAdd:
        result = operand(1) * operand(2) + operand(3);
        break;
      case FastPath::kMultiplyAddWide:
        result = extend(operand(1), type) * extend(operand(2), type) + operand(3);
        break;
      case FastPath::kAnd:
        result = operand(1) & operand(2);
        break;
      case FastPath::kOr:
        result = operand(1) | operand(2);
        break;
      case FastPath::kXor:
        result = operand(1) ^ operand(2);
        break;
      case FastPath::kShiftLeft:
        result = shift_left(operand(1), operand(2));
        break;
      case FastPath::kConvertInteger:
        result = extend(extend(operand(1), instruction.source_type), type);
        break;
      case FastPath::kCompareIntegers:
        result = (instruction.true_orderings & order_integers(operand(1), operand(2), type)) != 0;
        registers[instruction.second_result] = !result;
        break;
      case FastPath::kOtherInteger:
        result = integer_operation(instruction, operand(1), operand(2), operand(3), registers);
        break;
      case FastPath::kAddFloat:
        result = encode(float_operand(1) + float_operand(2));
        break;
      case FastPath::kMultiplyFloat:
        result = encode(float_operand(1) * float_operand(2));
        break;
      case FastPath::kFmaFloat:
        result = encode(std::fma(float_operand(1), float_operand(2), float_operand(3)));
        break;
      case FastPath::kNone:
        thread.instruction = &instruction;
        run_general(thread);
        if (thread.state != Thread::kRunnable) {
          return;
        }
    }
  }
}

}  // namespace mockgpu
