#include "ptx/module.h"

#include "cuda/memory.h"
#include "ptx/parser.h"

namespace mockgpu {

static std::string parse_initializer(Lexer& lexer, size_t element_size) {
  std::string bytes;
  while (lexer.peek() != ";") {
    bool is_negative = lexer.accept('-');
    Token token = lexer.next();
    if (isdigit(token[0])) {
      u64 value = is_negative ? -parse_number(token) : parse_number(token);
      bytes.append(reinterpret_cast<char*>(&value), element_size);
    }
  }
  return bytes;
}

Variable parse_declaration(Lexer& lexer) {
  Variable variable;
  u64 element_size = 0;
  Token token = lexer.next();
  while (token[0] == '.') {
    if (token == ".align") {
      variable.alignment = parse_number(lexer.next());
    } else if (auto type = find_type(token.substr(1))) {
      element_size = type->size();
    }
    token = lexer.next();
  }
  variable.name = token;
  variable.size = element_size;
  variable.alignment = std::max(variable.alignment, element_size);
  if (lexer.accept('[')) {
    variable.size *= lexer.peek() == "]" ? 0 : parse_number(lexer.next());
    lexer.skip_past(']');
  }
  if (lexer.accept('=')) {
    variable.initial_bytes = parse_initializer(lexer, element_size);
  }
  return variable;
}

Source::Source(std::string ptx) : text(std::move(ptx)) {
  Lexer lexer(text.c_str());
  while (!lexer.at_end()) {
    Token token = lexer.next();
    if (token == ".global" || token == ".const" || token == ".shared") {
      Variable variable = parse_declaration(lexer);
      variable.is_shared = token == ".shared";
      // Linked modules are concatenated, so a declaration may follow the definition.
      if (!variables.count(variable.name) || !variable.initial_bytes.empty()) {
        variables[variable.name] = variable;
      }
    } else if (token == ".entry" || token == ".func") {
      const char* start = lexer.position();
      if (lexer.accept('(')) {
        lexer.skip_past(')');
      }
      Token name = lexer.next();
      while (token != "{" && token != ";") {
        token = lexer.next();
      }
      if (token == "{") {
        functions[name] = start;
        lexer.skip_block();
      }
    }
  }
}

const Kernel* Module::kernel(Token name) {
  auto function = source.functions.find(name);
  if (function == source.functions.end()) {
    return nullptr;
  }
  std::lock_guard guard(lock_);
  Kernel& kernel = kernels_[function->second];
  if (kernel.code.empty()) {
    kernel = parse_kernel(*this, name);
  }
  return &kernel;
}

Address Module::address_of(const Variable& global) {
  std::lock_guard guard(lock_);
  Address& address = addresses_[&global];
  if (!address) {
    address = allocate(device_, global.size);
    memcpy(bytes_at(address), global.initial_bytes.data(), global.initial_bytes.size());
  }
  return address;
}

}  // namespace mockgpu
