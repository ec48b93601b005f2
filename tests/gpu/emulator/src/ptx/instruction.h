// A kernel as the interpreter runs it. Operations and modifiers are spelled as in the PTX ISA.
#pragma once
#include "common.h"

namespace mockgpu {

// The state spaces are disjoint windows of the generic one, so `cvta` is a move.
constexpr u64 kWindowSize = 1 << 20;
constexpr Address kSharedBase = kWindowSize;
constexpr Address kDynamicSharedBase = kSharedBase + (64 << 10);
constexpr Address kLocalBase = 2 * kWindowSize;
constexpr Address kParametersBase = 3 * kWindowSize;

// clang-format off
#define PTX_OPERATIONS(X) \
  X(mov) X(cvta) X(ld) X(ldu) X(st) X(cvt) X(atom) X(red) \
  X(add) X(addc) X(sub) X(subc) X(mul) X(mad) X(madc) X(fma) X(div) X(rem) \
  X(abs) X(neg) X(min) X(max) \
  X(and) X(or) X(xor) X(not) X(shl) X(shr) X(shf) \
  X(bfe) X(bfi) X(bfind) X(brev) X(clz) X(popc) X(prmt) X(lop3) \
  X(copysign) X(rcp) X(sqrt) X(rsqrt) X(ex2) X(lg2) X(sin) X(cos) X(tanh) \
  X(setp) X(set) X(selp) X(bra) X(ret) X(exit) \
  X(bar) X(barrier) X(shfl) X(vote) X(redux) X(match) \
  X(membar) X(fence) X(nanosleep) X(griddepcontrol) X(unknown)

#define PTX_MODIFIERS(X) \
  X(lo) X(hi) X(wide) X(cc) X(ftz) X(sat) X(NaN) \
  X(rz) X(rm) X(rp) X(rni) X(rzi) X(rmi) X(rpi) \
  X(and) X(or) X(xor) X(add) X(inc) X(min) X(max) X(cas) X(exch) \
  X(l) X(wrap) X(shiftamt) X(shared) \
  X(up) X(down) X(bfly) X(idx) X(all) X(any) X(ballot) X(warp) X(red) X(popc)
// clang-format on

#define OPERATION(name) op_##name,
#define MODIFIER(name) mod_##name,

enum Operation : u8 { PTX_OPERATIONS(OPERATION) };

enum Modifier { PTX_MODIFIERS(MODIFIER) };

#undef OPERATION
#undef MODIFIER

// The most frequent forms of instructions, which run without looking at their modifiers.
enum class FastPath : u8 {
  kNone,
  kMove,
  kBranch,
  kExit,
  kSelect,
  kLoad,
  kLoadParameter,
  kStore32,
  kAdd,
  kSubtract,
  kMultiplyAdd,
  kMultiplyAddWide,
  kAnd,
  kOr,
  kXor,
  kShiftLeft,
  kConvertInteger,
  kCompareIntegers,
  kOtherInteger,
  kAddFloat,
  kMultiplyFloat,
  kFmaFloat
};

// The result of comparing two values.
enum Ordering : u8 { kLess = 1, kEqual = 2, kGreater = 4, kUnordered = 8 };

struct Type {
  enum Kind : u8 { kNone, kUnsigned, kSigned, kFloat, kBFloat };

  Kind kind = kNone;
  u8 width = 0;  // of a lane, in bits
  u8 lanes = 1;  // 2 for packed types such as f16x2

  bool is_float() const {
    return kind == kFloat || kind == kBFloat;
  }

  bool is_signed() const {
    return kind == kSigned;
  }

  int size() const {
    return width * lanes / 8;
  }
};

// The first registers of every thread. An index or a size takes three: x, y and z.
enum SpecialRegister : u32 {
  kZero,
  kSink,
  kCarry,
  kThreadIndex,
  kBlockSize = kThreadIndex + 3,
  kBlockIndex = kBlockSize + 3,
  kGridSize = kBlockIndex + 3,
  kLaneIndex = kGridSize + 3,
  kWarpIndex,
  kLanesBelow,
  kLanesUpTo,
  kLanesAbove,
  kLanesFrom,
  kSpecialRegisterCount
};

// A register plus a constant, which covers registers, immediates and addresses. A predicate is bit
// 0, so adding 1 negates it.
struct Operand {
  u32 reg = kZero;
  u64 offset = 0;

  u64 value(const u64* registers) const {
    return registers[reg] + offset;
  }
};

struct Instruction {
  FastPath fast_path = FastPath::kNone;
  Operation op = op_unknown;
  Type type;
  Type source_type;       // of cvt and set
  u8 true_orderings = 0;  // of setp and set
  u8 operand_count = 0;
  bool has_vector_result = false;
  u32 second_result = kSink;  // the q of p|q
  u64 modifiers = 0;
  Operand guard{kZero, 1};
  std::array<Operand, 9> operands;  // vectors are flattened; those left over are 0
  std::string_view text;

  bool has(Modifier modifier) const {
    return modifiers >> modifier & 1;
  }

  bool has_directed_rounding() const {
    return has(mod_rz) || has(mod_rm) || has(mod_rp);
  }

  bool is_warp_operation() const {
    return op == op_shfl || op == op_vote || op == op_redux || op == op_match || has(mod_warp);
  }

  bool synchronizes() const {
    return op == op_bar || op == op_barrier || is_warp_operation();
  }
};

struct Kernel {
  struct Parameter {
    u64 offset;
    u64 size;
  };

  std::string name;
  std::vector<Instruction> code;
  std::vector<Parameter> parameters;
  u32 register_count = kSpecialRegisterCount;
  u64 parameters_size = 0;
  u64 local_size = 0;
  bool synchronizes = false;
  bool has_atomics = false;
};

std::optional<Type> find_type(std::string_view name);

// Sets the operation, types and modifiers from a word such as `fma.rn.f32`. Anything unknown gives
// op_unknown, which is an error only if a thread reaches it.
void decode_opcode(std::string_view word, Instruction& instruction);

FastPath choose_fast_path(const Instruction& instruction);

[[noreturn]] void unsupported(const Instruction& instruction);

}  // namespace mockgpu
