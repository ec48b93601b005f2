#include "ptx/parser.h"

#include "cuda/devices.h"

namespace mockgpu {

namespace {

constexpr std::pair<Token, Operand> kPredefinedNames[] = {{"_", {kSink}},
                                                          {"%tid.x", {kThreadIndex}},
                                                          {"%tid.y", {kThreadIndex + 1}},
                                                          {"%tid.z", {kThreadIndex + 2}},
                                                          {"%ntid.x", {kBlockSize}},
                                                          {"%ntid.y", {kBlockSize + 1}},
                                                          {"%ntid.z", {kBlockSize + 2}},
                                                          {"%ctaid.x", {kBlockIndex}},
                                                          {"%ctaid.y", {kBlockIndex + 1}},
                                                          {"%ctaid.z", {kBlockIndex + 2}},
                                                          {"%nctaid.x", {kGridSize}},
                                                          {"%nctaid.y", {kGridSize + 1}},
                                                          {"%nctaid.z", {kGridSize + 2}},
                                                          {"%laneid", {kLaneIndex}},
                                                          {"%warpid", {kWarpIndex}},
                                                          {"%lanemask_lt", {kLanesBelow}},
                                                          {"%lanemask_le", {kLanesUpTo}},
                                                          {"%lanemask_gt", {kLanesAbove}},
                                                          {"%lanemask_ge", {kLanesFrom}},
                                                          {"WARP_SZ", {kZero, kWarpSize}}};
constexpr Token kReturnLabel = "";

// Appends a variable to a state space of which `used` bytes are taken, and returns its offset.
u64 place(const Variable& variable, u64& used) {
  u64 offset = (used + variable.alignment - 1) / variable.alignment * variable.alignment;
  used = offset + variable.size;
  return offset;
}

class SharedLayout {
 public:
  Address address_of(const Variable& variable) {
    if (variable.size == 0) {
      return kDynamicSharedBase;
    }
    Address& address = addresses_[variable.name];
    if (!address) {
      address = kSharedBase + place(variable, used_);
    }
    return address;
  }

 private:
  std::map<Token, Address> addresses_;
  u64 used_ = 0;
};

// Appends the code of one function to a kernel.
class FunctionParser {
 public:
  FunctionParser(Module& module, Token name, Kernel& kernel, SharedLayout& shared)
      : module_(module),
        kernel_(kernel),
        shared_(shared),
        lexer_(module.source.functions.at(name)),
        scopes_(1) {}

  void parse_entry() {
    for (const Variable& parameter : parse_signature()) {
      u64 offset = place(parameter, kernel_.parameters_size);
      kernel_.parameters.push_back({offset, parameter.size});
      scopes_[0][parameter.name] = {kZero, kParametersBase + offset};
    }
    parse_body();
  }

 private:
  void parse_inlined(const std::vector<Operand>& arguments) {
    std::vector<Variable> parameters = parse_signature();
    for (size_t i = 0; i < parameters.size(); i++) {
      scopes_[0][parameters[i].name] = arguments.at(i);
    }
    parse_body();
  }

  // The result, if any, comes first, as it does in a call.
  std::vector<Variable> parse_signature() {
    std::vector<Variable> parameters;
    while (!lexer_.accept('{')) {
      if (lexer_.next() == ".param") {
        parameters.push_back(parse_declaration(lexer_));
      }
    }
    return parameters;
  }

  void parse_body() {
    while (!scopes_.empty()) {
      Token token = lexer_.next();
      if (token == "{") {
        scopes_.emplace_back();
      } else if (token == "}") {
        scopes_.pop_back();
      } else if (token[0] == '.') {
        parse_directive(token);
      } else if (lexer_.accept(':')) {
        labels_[token] = kernel_.code.size();
      } else if (token != ";") {
        parse_instruction(token);
      }
    }
    labels_[kReturnLabel] = kernel_.code.size();
    for (auto [index, label] : branches_) {
      kernel_.code[index].operands[0].offset = labels_.at(label);
    }
  }

  void parse_directive(Token directive) {
    if (directive == ".loc") {
      lexer_.skip_line();
    } else if (directive.substr(0, 4) == ".reg") {
      parse_registers();
    } else if (directive == ".shared") {
      Variable variable = parse_declaration(lexer_);
      scopes_.back()[variable.name] = {kZero, shared_.address_of(variable)};
    } else if (directive == ".local" || directive == ".param") {
      Variable variable = parse_declaration(lexer_);
      scopes_.back()[variable.name] = {kZero, kLocalBase + place(variable, kernel_.local_size)};
    } else {
      lexer_.skip_past(';');
    }
  }

  // The registers of a range such as %r<9> are allocated when they are first used.
  void parse_registers() {
    while (!lexer_.accept(';')) {
      Token token = lexer_.next();
      if (lexer_.accept('<')) {
        lexer_.skip_past('>');
      } else if (token[0] != '.' && token != ",") {
        scopes_.back()[token] = {kernel_.register_count++};
      }
    }
  }

  void parse_instruction(Token token) {
    Instruction instruction;
    instruction.text = {token.data(), strcspn(token.data(), ";")};
    if (token == "@") {
      instruction.guard = parse_operand();
      token = lexer_.next();
    }
    if (token.substr(0, 4) == "call") {
      parse_call(instruction);
      return;
    }
    decode_opcode(token, instruction);
    if (instruction.op == op_unknown) {
      lexer_.skip_past(';');
    } else if (instruction.op == op_bra) {
      branches_.emplace_back(kernel_.code.size(), lexer_.next());
    } else if (instruction.op == op_ret) {
      instruction.op = op_bra;
      branches_.emplace_back(kernel_.code.size(), kReturnLabel);
    } else {
      parse_operands(instruction);
    }
    kernel_.code.push_back(instruction);
  }

  void parse_call(const Instruction& call) {
    std::vector<Operand> arguments;
    Token callee;
    bool is_in_list = false;
    while (!lexer_.accept(';')) {
      lexer_.accept(',');
      Token token = lexer_.next();
      if (token == "(" || token == ")") {
        is_in_list = token == "(";
      } else if (is_in_list) {
        arguments.push_back(look_up(token));
      } else {
        callee = token;
      }
    }
    if (module_.source.functions.count(callee) && call.guard.reg == kZero) {
      FunctionParser(module_, callee, kernel_, shared_).parse_inlined(arguments);
    } else {
      // Stays op_unknown. Such calls are mostly failed assertions, which no thread reaches.
      kernel_.code.push_back(call);
    }
  }

  void parse_operands(Instruction& instruction) {
    instruction.has_vector_result = lexer_.accept('{');
    while (!lexer_.accept(';')) {
      if (lexer_.accept('|')) {
        instruction.second_result = parse_operand().reg;
      } else if (!lexer_.accept(',') && !lexer_.accept('{') && !lexer_.accept('}')) {
        instruction.operands.at(instruction.operand_count++) = parse_operand(instruction.type);
      }
    }
  }

  Operand parse_operand(Type type = {}) {
    Operand operand;
    if (lexer_.accept('[')) {
      operand = parse_operand();
      lexer_.skip_past(']');
    } else if (lexer_.accept('!')) {
      operand = parse_operand();
      operand.offset++;
    } else if (*lexer_.position() == '-' || isdigit(*lexer_.position())) {
      operand.offset = parse_immediate(type);
    } else {
      operand = look_up(lexer_.next());
    }
    if (lexer_.accept('+')) {
      operand.offset += parse_operand().offset;
    }
    return operand;
  }

  u64 parse_immediate(Type type) {
    int sign = lexer_.accept('-') ? -1 : 1;
    if (lexer_.peek().find('.') == Token::npos) {
      return sign * parse_number(lexer_.next());
    }
    double value = sign * lexer_.decimal();
    return type.width == 64 ? bit_cast<u64>(value) : bit_cast<u32>(float(value));
  }

  Operand look_up(Token name) {
    for (auto scope = scopes_.rbegin(); scope != scopes_.rend(); ++scope) {
      auto entry = scope->find(name);
      if (entry != scope->end()) {
        return entry->second;
      }
    }
    for (const auto& [predefined, operand] : kPredefinedNames) {
      if (name == predefined) {
        return operand;
      }
    }
    if (module_.source.variables.count(name)) {
      const Variable& variable = module_.source.variables.at(name);
      return {kZero,
              variable.is_shared ? shared_.address_of(variable) : module_.address_of(variable)};
    }
    if (!isdigit(name.back())) {
      die("PTX: unknown name %s in %s", std::string(name).c_str(), kernel_.name.c_str());
    }
    Operand register_of_range{kernel_.register_count++};
    scopes_[0][name] = register_of_range;
    return register_of_range;
  }

  Module& module_;
  Kernel& kernel_;
  SharedLayout& shared_;
  Lexer lexer_;
  std::vector<std::unordered_map<Token, Operand>> scopes_;
  std::map<Token, size_t> labels_;
  std::vector<std::pair<size_t, Token>> branches_;
};

}  // namespace

Kernel parse_kernel(Module& module, Token name) {
  Kernel kernel;
  kernel.name = name;
  SharedLayout shared;
  FunctionParser(module, name, kernel, shared).parse_entry();
  kernel.code.emplace_back().op = op_exit;
  for (Instruction& instruction : kernel.code) {
    instruction.fast_path = choose_fast_path(instruction);
    kernel.synchronizes |= instruction.synchronizes();
    kernel.has_atomics |= instruction.op == op_atom || instruction.op == op_red;
  }
  return kernel;
}

}  // namespace mockgpu
