#include "ptx/instruction.h"

namespace mockgpu {

namespace {

template <class T>
using Named = std::pair<std::string_view, T>;

#define OPERATION(name) {#name, op_##name},
#define MODIFIER(name) {#name, mod_##name},
constexpr Named<Operation> kOperations[] = {PTX_OPERATIONS(OPERATION)};
constexpr Named<Modifier> kModifiers[] = {PTX_MODIFIERS(MODIFIER)};

constexpr Named<Type> kTypes[] = {
    {"pred", {Type::kUnsigned, 1}},     {"b8", {Type::kUnsigned, 8}},
    {"b16", {Type::kUnsigned, 16}},     {"b32", {Type::kUnsigned, 32}},
    {"b64", {Type::kUnsigned, 64}},     {"u8", {Type::kUnsigned, 8}},
    {"u16", {Type::kUnsigned, 16}},     {"u32", {Type::kUnsigned, 32}},
    {"u64", {Type::kUnsigned, 64}},     {"s8", {Type::kSigned, 8}},
    {"s16", {Type::kSigned, 16}},       {"s32", {Type::kSigned, 32}},
    {"s64", {Type::kSigned, 64}},       {"f16", {Type::kFloat, 16}},
    {"f32", {Type::kFloat, 32}},        {"f64", {Type::kFloat, 64}},
    {"bf16", {Type::kBFloat, 16}},      {"f16x2", {Type::kFloat, 16, 2}},
    {"bf16x2", {Type::kBFloat, 16, 2}}, {"s16x2", {Type::kSigned, 16, 2}},
    {"u16x2", {Type::kUnsigned, 16, 2}}};

constexpr Named<int> kComparisons[] = {{"eq", kEqual},
                                       {"ne", kLess | kGreater},
                                       {"lt", kLess},
                                       {"le", kLess | kEqual},
                                       {"gt", kGreater},
                                       {"ge", kGreater | kEqual},
                                       {"lo", kLess},
                                       {"ls", kLess | kEqual},
                                       {"hi", kGreater},
                                       {"hs", kGreater | kEqual},
                                       {"equ", kEqual | kUnordered},
                                       {"neu", kLess | kGreater | kUnordered},
                                       {"ltu", kLess | kUnordered},
                                       {"leu", kLess | kEqual | kUnordered},
                                       {"gtu", kGreater | kUnordered},
                                       {"geu", kGreater | kEqual | kUnordered},
                                       {"num", kLess | kEqual | kGreater},
                                       {"nan", kUnordered}};

// Defaults, cache hints, memory orders, and what the operands already say.
constexpr std::string_view kIgnoredModifiers =
    " rn approx full uni sync aligned global local param const to nc cs cg ca cv wt wb lu"
    " volatile weak relaxed acquire release acq_rel sc cta gpu sys gl v2 v4 v8 r clamp noftz"
    " L1 L2 wait launch_dependents ";

template <class T, size_t size>
std::optional<T> find(const Named<T> (&table)[size], std::string_view name) {
  for (const auto& [key, value] : table) {
    if (key == name) {
      return value;
    }
  }
  return std::nullopt;
}

void decode_suffix(std::string_view suffix, Instruction& instruction) {
  bool compares = instruction.op == op_setp || instruction.op == op_set;
  if (auto type = find_type(suffix)) {
    if (instruction.type.kind == Type::kNone) {
      instruction.type = *type;
    } else {
      instruction.source_type = *type;
    }
  } else if (compares && find(kComparisons, suffix)) {
    instruction.true_orderings = *find(kComparisons, suffix);
  } else if (auto modifier = find(kModifiers, suffix)) {
    instruction.modifiers |= 1ull << *modifier;
  } else if (kIgnoredModifiers.find(" " + std::string(suffix) + " ") == std::string_view::npos) {
    instruction.op = op_unknown;
  }
}

FastPath float_fast_path(const Instruction& instruction) {
  if (instruction.type.width != 32 || instruction.has_directed_rounding()) {
    return FastPath::kNone;
  }
  switch (instruction.op) {
    case op_add:
      return FastPath::kAddFloat;
    case op_mul:
      return FastPath::kMultiplyFloat;
    case op_fma:
      return FastPath::kFmaFloat;
    default:
      return FastPath::kNone;
  }
}

FastPath integer_fast_path(const Instruction& instruction) {
  switch (instruction.op) {
    case op_add:
      return FastPath::kAdd;
    case op_sub:
      return FastPath::kSubtract;
    case op_mul:
    case op_mad:
      if (instruction.has(mod_hi)) {
        return FastPath::kOtherInteger;
      }
      return instruction.has(mod_wide) ? FastPath::kMultiplyAddWide : FastPath::kMultiplyAdd;
    case op_and:
      return FastPath::kAnd;
    case op_or:
      return FastPath::kOr;
    case op_xor:
      return FastPath::kXor;
    case op_shl:
      return FastPath::kShiftLeft;
    case op_cvt:
      return instruction.source_type.is_float() ? FastPath::kNone : FastPath::kConvertInteger;
    case op_setp:
      return instruction.operand_count == 3 ? FastPath::kCompareIntegers : FastPath::kNone;
    case op_shr:
    case op_div:
    case op_rem:
    case op_min:
    case op_max:
    case op_not:
      return FastPath::kOtherInteger;
    default:
      return FastPath::kNone;
  }
}

}  // namespace

std::optional<Type> find_type(std::string_view name) {
  return find(kTypes, name);
}

void decode_opcode(std::string_view word, Instruction& instruction) {
  size_t dot = word.find('.');
  instruction.op = find(kOperations, word.substr(0, dot)).value_or(op_unknown);
  while (dot != std::string_view::npos) {
    word.remove_prefix(dot + 1);
    decode_suffix(word.substr(0, word.find_first_of(".:")), instruction);
    dot = word.find('.');
  }
}

FastPath choose_fast_path(const Instruction& instruction) {
  bool is_scalar = instruction.operand_count == 2;
  const Operand& source = instruction.operands[1];
  switch (instruction.op) {
    case op_bra:
      return FastPath::kBranch;
    case op_exit:
      return FastPath::kExit;
    case op_selp:
      return FastPath::kSelect;
    case op_mov:
    case op_cvta:
      return is_scalar ? FastPath::kMove : FastPath::kNone;
    case op_st:
      return is_scalar && instruction.type.size() == 4 ? FastPath::kStore32 : FastPath::kNone;
    case op_ld:
      if (is_scalar && source.reg == kZero && source.offset - kParametersBase < kWindowSize) {
        return FastPath::kLoadParameter;
      }
      return is_scalar ? FastPath::kLoad : FastPath::kNone;
    default:
      if (instruction.type.lanes > 1 || instruction.has(mod_cc) || instruction.has(mod_sat)) {
        return FastPath::kNone;
      }
      return instruction.type.is_float() ? float_fast_path(instruction)
                                         : integer_fast_path(instruction);
  }
}

void unsupported(const Instruction& instruction) {
  die("PTX: cannot run `%s`", std::string(instruction.text).c_str());
}

}  // namespace mockgpu
