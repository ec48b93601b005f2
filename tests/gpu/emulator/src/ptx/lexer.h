// The tokens of PTX: words (with their dots, as in `ld.global.f32`), and single other characters.
#pragma once
#include "common.h"

namespace mockgpu {

using Token = std::string_view;

class Lexer {
 public:
  explicit Lexer(const char* text) : position_(text) {}

  const char* position() const {
    return position_;
  }

  bool at_end();
  Token next();
  Token peek() const;
  // Consumes the next token if it is this punctuation.
  bool accept(char punctuation);
  void skip_past(char punctuation);
  void skip_line();
  // Skips to the end of a block whose `{` has been read.
  void skip_block();
  // Reads a number such as -1.5e-3, which is several tokens.
  double decimal();

 private:
  void skip_space();

  const char* position_;
};

// The bits of an integer, or of a float in hexadecimal such as 0f3F800000.
u64 parse_number(Token token);

}  // namespace mockgpu
