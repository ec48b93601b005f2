// PTX's arithmetic. A register may hold anything above an operand's width, so values are cut or
// extended when they are read. Operands are named a, b and c, as in the PTX ISA.
#pragma once
#include "ptx/instruction.h"

namespace mockgpu {

inline u64 low_bits(u64 count) {
  return count >= 64 ? ~0ull : (1ull << count) - 1;
}

inline u64 extend(u64 word, Type type) {
  int spare = 64 - type.width;
  return type.is_signed() ? i64(word << spare) >> spare : word << spare >> spare;
}

inline u64 shift_left(u64 word, u32 count) {
  return count >= 64 ? 0 : word << count;
}

inline Ordering order_integers(u64 a, u64 b, Type type) {
  a <<= 64 - type.width;
  b <<= 64 - type.width;
  if (a == b) {
    return kEqual;
  }
  bool is_less = type.is_signed() ? i64(a) < i64(b) : a < b;
  return is_less ? kLess : kGreater;
}

inline u32 flush_denormal(u32 word) {
  constexpr u32 kExponent = 0x7f800000;
  constexpr u32 kSign = 0x80000000;
  return word & kExponent ? word : word & kSign;
}

inline float decode_float32(u32 word, bool flushes) {
  return bit_cast<float>(flushes ? flush_denormal(word) : word);
}

inline u32 encode_float32(float value, bool flushes) {
  // The NaNs that x86 produces are negative and a GPU's positive, which sorting shows.
  u32 word = bit_cast<u32>(std::isnan(value) ? NAN : value);
  return flushes ? flush_denormal(word) : word;
}

u64 integer_operation(const Instruction& instruction, u64 a, u64 b, u64 c, u64* registers);

// The operation of an atomic, of a warp reduction, or of a comparison's last step.
u64 combine(const Instruction& instruction, u64 a, u64 b, u64 c = 0);

// Runs an instruction that reads and writes only registers.
void compute(const Instruction& instruction, u64* registers);

}  // namespace mockgpu
