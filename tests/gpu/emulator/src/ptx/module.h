// PTX modules. One may have megabytes, so a kernel is parsed only when it is asked for.
#pragma once
#include "ptx/instruction.h"
#include "ptx/lexer.h"

namespace mockgpu {

struct Variable {
  Token name;
  u64 size = 0;  // 0 for dynamic shared memory
  u64 alignment = 1;
  bool is_shared = false;
  std::string initial_bytes;
};

// Reads what follows the state space, such as `.align 4 .b8 name[8] = {1, 2}`.
Variable parse_declaration(Lexer& lexer);

// The text of a module, with an index of its top level.
struct Source {
  explicit Source(std::string ptx);

  const std::string text;
  std::unordered_map<Token, const char*> functions;
  std::unordered_map<Token, Variable> variables;
};

// A module on one device.
class Module {
 public:
  Module(const Source& source, int device) : source(source), device_(device) {}

  // Null if there is no such kernel.
  const Kernel* kernel(Token name);
  Address address_of(const Variable& global);

  const Source& source;

 private:
  const int device_;
  std::recursive_mutex lock_;
  std::map<const char*, Kernel> kernels_;  // by position in the text
  std::map<const Variable*, Address> addresses_;
};

}  // namespace mockgpu
