#include "ptx/lexer.h"

namespace mockgpu {

static bool is_word_character(char c) {
  return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '_' ||
         c == '$' || c == '%' || c == '.';
}

void Lexer::skip_space() {
  while (true) {
    if (isspace(*position_)) {
      position_++;
    } else if (position_[0] == '/' && position_[1] == '/') {
      skip_line();
    } else {
      return;
    }
  }
}

bool Lexer::at_end() {
  skip_space();
  return *position_ == 0;
}

Token Lexer::next() {
  if (at_end()) {
    die("PTX: unexpected end");
  }
  const char* start = position_;
  const char* end = start;
  while (is_word_character(*end) || (end[0] == ':' && end[1] == ':')) {
    end += *end == ':' ? 2 : 1;
  }
  position_ = std::max(end, start + 1);
  return Token(start, position_ - start);
}

Token Lexer::peek() const {
  return Lexer(position_).next();
}

bool Lexer::accept(char punctuation) {
  skip_space();
  if (*position_ != punctuation) {
    return false;
  }
  position_++;
  return true;
}

void Lexer::skip_past(char punctuation) {
  while (!accept(punctuation)) {
    next();
  }
}

void Lexer::skip_line() {
  position_ = strchrnul(position_, '\n');
}

void Lexer::skip_block() {
  int depth = 1;
  while (depth > 0) {
    position_ += strcspn(position_, "{}");
    depth += next() == "{" ? 1 : -1;
  }
}

double Lexer::decimal() {
  char* end;
  double value = strtod(position_, &end);
  position_ = end;
  return value;
}

u64 parse_number(Token token) {
  if (token.size() > 2 && strchr("fFdD", token[1])) {
    return strtoull(token.data() + 2, nullptr, 16);
  }
  return strtoull(token.data(), nullptr, 0);
}

}  // namespace mockgpu
