#include "ptx/arithmetic.h"

#include "numbers.h"

namespace mockgpu {

namespace {

using Wide = __int128;          // holds any signed or unsigned operand
constexpr int kLaneWidth = 16;  // of packed types

Wide decode_integer(u64 word, Type type) {
  return type.is_signed() ? Wide(i64(extend(word, type))) : Wide(extend(word, type));
}

double decode_float(u64 word, Type type, bool flushes = false) {
  if (type.width == 32) {
    return decode_float32(word, flushes);
  }
  if (type.width == 64) {
    return bit_cast<double>(word);
  }
  return type.kind == Type::kBFloat ? float(bit_cast<BFloat16>(word))
                                    : float(bit_cast<Float16>(word));
}

u64 encode_float(double value, Type type, bool flushes = false) {
  if (type.width == 32) {
    return encode_float32(value, flushes);
  }
  if (type.width == 64) {
    return bit_cast<u64>(value);
  }
  return type.kind == Type::kBFloat ? BFloat16(value).bits : bit_cast<u16>(Float16(value));
}

u64 float_result(const Instruction& instruction, double value) {
  if (instruction.has(mod_sat)) {
    value = value > 0 ? std::min(value, 1.0) : 0;
  }
  return encode_float(std::isnan(value) ? NAN : value, instruction.type, instruction.has(mod_ftz));
}

u64 pack_lanes(u16 low, u16 high) {
  return low | u64(high) << kLaneWidth;
}

double float_operation(const Instruction& instruction, double a, double b, double c) {
  switch (instruction.op) {
    case op_add:
      return a + b;
    case op_sub:
      return a - b;
    case op_mul:
      return a * b;
    case op_div:
      return a / b;
    case op_mad:
    case op_fma:
      return std::fma(a, b, c);
    case op_abs:
      return fabs(a);
    case op_neg:
      return -a;
    case op_min:
      return instruction.has(mod_NaN) && std::isunordered(a, b) ? NAN : fmin(a, b);
    case op_max:
      return instruction.has(mod_NaN) && std::isunordered(a, b) ? NAN : fmax(a, b);
    case op_copysign:
      return copysign(b, a);
    case op_rcp:
      return 1 / a;
    case op_sqrt:
      return sqrt(a);
    case op_rsqrt:
      return 1 / sqrt(a);
    case op_ex2:
      return exp2(a);
    case op_lg2:
      return log2(a);
    case op_sin:
      return sin(a);
    case op_cos:
      return cos(a);
    case op_tanh:
      return tanh(a);
    default:
      unsupported(instruction);
  }
}

u64 multiply(const Instruction& instruction, u64 a, u64 b) {
  Type type = instruction.type;
  if (!instruction.has(mod_hi)) {
    return a * b;
  }
  return __uint128_t(decode_integer(a, type)) * decode_integer(b, type) >> type.width;
}

u64 add_or_subtract(const Instruction& instruction, u64 a, u64 b, u64& carry) {
  if (instruction.has(mod_sat)) {
    unsupported(instruction);
  }
  Operation op = instruction.op;
  int width = instruction.type.width * (instruction.has(mod_wide) ? 2 : 1);
  Wide left = a & low_bits(width);
  Wide right = b & low_bits(width);
  if (op == op_addc || op == op_subc || op == op_madc) {
    right += carry;
  }
  Wide total = op == op_sub || op == op_subc ? left - right : left + right;
  if (instruction.has(mod_cc)) {
    carry = total >> width & 1;
  }
  return total;
}

u64 shift_right(u64 word, u32 count, Type type) {
  return decode_integer(word, type) >> std::min(count, 64u);
}

u64 funnel_shift(const Instruction& instruction, u64 pair, u32 count) {
  count = instruction.has(mod_wrap) ? count % 32 : std::min(count, 32u);
  return instruction.has(mod_l) ? pair << count >> 32 : pair >> count;
}

u64 extract_field(u64 word, u8 start, u8 length, Type type) {
  if (length == 0) {
    return 0;
  }
  return extend(shift_right(word, start, type), {type.kind, std::min<u8>(length, 64)});
}

u64 insert_field(u64 field, u64 word, u8 start, u8 length) {
  u64 mask = shift_left(low_bits(length), start);
  return (word & ~mask) | (shift_left(field, start) & mask);
}

int bit_length(u64 word) {
  return word ? 64 - __builtin_clzll(word) : 0;
}

u64 find_highest_bit(const Instruction& instruction, u64 word) {
  if (instruction.type.is_signed() && i64(word) < 0) {
    word = ~word;
  }
  if (word == 0) {
    return UINT32_MAX;
  }
  return instruction.has(mod_shiftamt) ? instruction.type.width - bit_length(word)
                                       : bit_length(word) - 1;
}

u64 reverse_bits(u64 word, int width) {
  u64 result = 0;
  for (int bit = 0; bit < width; bit++) {
    result = result << 1 | (word >> bit & 1);
  }
  return result;
}

u64 permute_bytes(u64 pair, u32 selectors) {
  constexpr u32 kIndexBits = 7;
  constexpr u32 kReplicateSign = 8;
  u64 result = 0;
  for (int position = 0; position < 4; position++) {
    u32 selector = selectors >> 4 * position;
    u8 byte = pair >> 8 * (selector & kIndexBits);
    if (selector & kReplicateSign) {
      byte = int8_t(byte) < 0 ? 0xff : 0;
    }
    result |= u64(byte) << 8 * position;
  }
  return result;
}

u64 apply_truth_table(u64 a, u64 b, u64 c, u8 table) {
  u64 result = 0;
  for (int row = 0; row < 8; row++) {
    if (table >> row & 1) {
      result |= (row & 4 ? a : ~a) & (row & 2 ? b : ~b) & (row & 1 ? c : ~c);
    }
  }
  return result;
}

Ordering order_floats(double a, double b) {
  if (std::isunordered(a, b)) {
    return kUnordered;
  }
  if (a == b) {
    return kEqual;
  }
  return a < b ? kLess : kGreater;
}

bool compare(const Instruction& instruction, Type type, u64 a, u64 b) {
  if (!type.is_float()) {
    return instruction.true_orderings & order_integers(a, b, type);
  }
  bool flushes = instruction.has(mod_ftz);
  return instruction.true_orderings &
         order_floats(decode_float(a, type, flushes), decode_float(b, type, flushes));
}

u64 set_predicates(const Instruction& instruction, u64 a, u64 b, u64 c, u64& second) {
  u64 first = compare(instruction, instruction.type, a, b);
  second = !first;
  if (instruction.type.lanes == 2) {
    second = compare(instruction, instruction.type, a >> kLaneWidth, b >> kLaneWidth);
  }
  if (instruction.operand_count == 4) {
    first = combine(instruction, first, c);
    second = combine(instruction, second, c);
  }
  return first;
}

u64 set_value(const Instruction& instruction, u64 a, u64 b) {
  if (instruction.operand_count == 4) {
    unsupported(instruction);
  }
  Type source = instruction.source_type;
  u64 truth = instruction.type.is_float() ? encode_float(1, instruction.type) : UINT32_MAX;
  u64 low = compare(instruction, source, a, b) ? truth : 0;
  if (source.lanes == 1) {
    return low;
  }
  return pack_lanes(low,
                    compare(instruction, source, a >> kLaneWidth, b >> kLaneWidth) ? truth : 0);
}

Wide saturate(Wide value, Type type) {
  Wide highest = low_bits(type.width - type.is_signed());
  Wide lowest = type.is_signed() ? -highest - 1 : 0;
  return std::clamp(value, lowest, highest);
}

u64 convert(const Instruction& instruction, u64 word) {
  Type type = instruction.type;
  if (!instruction.source_type.is_float()) {
    Wide value = decode_integer(word, instruction.source_type);
    if (type.is_float()) {
      return float_result(instruction, value);
    }
    return extend(instruction.has(mod_sat) ? saturate(value, type) : value, type);
  }
  double value = decode_float(word, instruction.source_type, instruction.has(mod_ftz));
  if (instruction.has(mod_rni)) {
    value = nearbyint(value);
  } else if (instruction.has(mod_rzi)) {
    value = trunc(value);
  } else if (instruction.has(mod_rmi)) {
    value = floor(value);
  } else if (instruction.has(mod_rpi)) {
    value = ceil(value);
  }
  if (type.is_float()) {
    return float_result(instruction, value);
  }
  constexpr double kFitsWide = 1e30;
  return std::isnan(value) ? 0 : saturate(std::clamp(value, -kFitsWide, kFitsWide), type);
}

u64 evaluate_lane(const Instruction& instruction, u64 a, u64 b, u64 c, u64* registers) {
  if (!instruction.type.is_float()) {
    return integer_operation(instruction, a, b, c, registers);
  }
  auto decode = [&](u64 word) {
    return decode_float(word, instruction.type, instruction.has(mod_ftz));
  };
  return float_result(instruction, float_operation(instruction, decode(a), decode(b), decode(c)));
}

// noipa keeps GCC from moving the arithmetic across the caller's fesetround.
__attribute__((noipa)) u64 evaluate(const Instruction& instruction, u64* registers) {
  u64 a = instruction.operands[1].value(registers);
  u64 b = instruction.operands[2].value(registers);
  u64 c = instruction.operands[3].value(registers);
  bool is_packed = instruction.type.lanes == 2;
  switch (instruction.op) {
    case op_setp:
      return set_predicates(instruction, a, b, c, registers[instruction.second_result]);
    case op_set:
      return set_value(instruction, a, b);
    case op_cvt:
      return is_packed ? pack_lanes(convert(instruction, b), convert(instruction, a))
                       : convert(instruction, a);
    default:
      u64 low = evaluate_lane(instruction, a, b, c, registers);
      if (!is_packed) {
        return low;
      }
      return pack_lanes(low, evaluate_lane(instruction, a >> kLaneWidth, b >> kLaneWidth,
                                           c >> kLaneWidth, registers));
  }
}

}  // namespace

u64 integer_operation(const Instruction& instruction, u64 a, u64 b, u64 c, u64* registers) {
  Type type = instruction.type;
  u32 shift = b;  // has 32 bits whatever the type
  a = extend(a, type);
  b = extend(b, type);
  switch (instruction.op) {
    case op_add:
    case op_addc:
    case op_sub:
    case op_subc:
      return add_or_subtract(instruction, a, b, registers[kCarry]);
    case op_mul:
      return multiply(instruction, a, b);
    case op_mad:
    case op_madc:
      return add_or_subtract(instruction, multiply(instruction, a, b), c, registers[kCarry]);
    case op_div:
      return b ? decode_integer(a, type) / decode_integer(b, type) : -1;
    case op_rem:
      return b ? decode_integer(a, type) % decode_integer(b, type) : -1;
    case op_abs:
      return i64(a) < 0 ? -a : a;
    case op_neg:
      return -a;
    case op_min:
      return order_integers(a, b, type) == kLess ? a : b;
    case op_max:
      return order_integers(a, b, type) == kLess ? b : a;
    case op_not:
      return ~a;
    case op_shr:
      return shift_right(a, shift, type);
    case op_shf:
      return funnel_shift(instruction, b << 32 | a, c);
    case op_bfe:
      return extract_field(a, b, c, type);
    case op_bfi:
      return insert_field(a, b, c, instruction.operands[4].value(registers));
    case op_bfind:
      return find_highest_bit(instruction, a);
    case op_brev:
      return reverse_bits(a, type.width);
    case op_clz:
      return type.width - bit_length(a);
    case op_popc:
      return __builtin_popcountll(a);
    case op_prmt:
      return permute_bytes(b << 32 | a, c);
    case op_lop3:
      return apply_truth_table(a, b, c, instruction.operands[4].offset);
    default:
      unsupported(instruction);
  }
}

u64 combine(const Instruction& instruction, u64 a, u64 b, u64 c) {
  Type type = instruction.type;
  if (instruction.has(mod_add) && type.is_float()) {
    auto add = [&](int shift) {
      return encode_float(decode_float(a >> shift, type) + decode_float(b >> shift, type), type);
    };
    return type.lanes == 2 ? pack_lanes(add(0), add(kLaneWidth)) : add(0);
  }
  if (instruction.has(mod_add)) {
    return a + b;
  }
  if (instruction.has(mod_min)) {
    return order_integers(a, b, type) == kLess ? a : b;
  }
  if (instruction.has(mod_max)) {
    return order_integers(a, b, type) == kLess ? b : a;
  }
  if (instruction.has(mod_cas)) {
    return order_integers(a, b, type) == kEqual ? c : a;
  }
  if (instruction.has(mod_inc)) {
    return u32(a) >= u32(b) ? 0 : a + 1;
  }
  if (instruction.has(mod_and)) {
    return a & b;
  }
  if (instruction.has(mod_or)) {
    return a | b;
  }
  if (instruction.has(mod_xor)) {
    return a ^ b;
  }
  if (instruction.has(mod_exch)) {
    return b;
  }
  unsupported(instruction);
}

void compute(const Instruction& instruction, u64* registers) {
  if (instruction.has(mod_rz)) {
    fesetround(FE_TOWARDZERO);
  } else if (instruction.has(mod_rm)) {
    fesetround(FE_DOWNWARD);
  } else if (instruction.has(mod_rp)) {
    fesetround(FE_UPWARD);
  }
  registers[instruction.operands[0].reg] = evaluate(instruction, registers);
  if (instruction.has_directed_rounding()) {
    fesetround(FE_TONEAREST);
  }
}

}  // namespace mockgpu
