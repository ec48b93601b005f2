#include "cuda/fat_binary.h"

#include <elf.h>

namespace mockgpu {

namespace {

constexpr u32 kMagic = 0xba55ed50;
constexpr u16 kPtxEntry = 1;
constexpr u64 kLz4Flag = 0x2000;
constexpr u64 kZstandardFlag = 0x8000;

struct Header {
  u32 magic;
  u16 version;
  u16 header_size;
  u64 payload_size;
};

struct Entry {
  u16 kind;
  u16 version;
  u32 header_size;
  u64 payload_size;
  u32 compressed_size;
  u32 unused[5];
  u64 flags;
  u64 reserved;
  u64 uncompressed_size;
};

// A length has 4 bits in the token. At their maximum, it continues in the following bytes.
size_t read_lz4_length(size_t length, const u8*& input) {
  bool continues = length == 0xf;
  while (continues) {
    length += *input;
    continues = *input == 0xff;
    input++;
  }
  return length;
}

std::string decompress_lz4(const u8* input, size_t size, size_t uncompressed_size) {
  constexpr size_t kShortestMatch = 4;
  const u8* end = input + size;
  std::string text;
  text.reserve(uncompressed_size);
  while (input < end) {
    u8 token = *input++;
    size_t literals = read_lz4_length(token >> 4, input);
    text.append(reinterpret_cast<const char*>(input), literals);
    input += literals;
    if (input >= end) {
      break;
    }
    size_t distance = input[0] | input[1] << 8;
    input += 2;
    size_t remaining = read_lz4_length(token & 0xf, input) + kShortestMatch;
    // A match may overlap its own output.
    while (remaining) {
      size_t length = std::min(remaining, distance);
      text.append(text.data() + text.size() - distance, length);
      remaining -= length;
    }
  }
  return text;
}

}  // namespace

std::string extract_ptx(const void* image) {
  if (memcmp(image, ELFMAG, SELFMAG) == 0) {
    die("got machine code without PTX: XLA must use the emulator's ptxas");
  }
  auto header = static_cast<const Header*>(image);
  if (header->magic != kMagic) {
    return static_cast<const char*>(image);
  }
  const u8* position = static_cast<const u8*>(image) + header->header_size;
  const u8* end = position + header->payload_size;
  while (position < end) {
    auto entry = reinterpret_cast<const Entry*>(position);
    const u8* payload = position + entry->header_size;
    if (entry->kind == kPtxEntry) {
      if (entry->flags & kZstandardFlag) {
        die("cannot decompress Zstandard: compile with nvcc --no-compress");
      }
      if (entry->flags & kLz4Flag) {
        return decompress_lz4(payload, entry->compressed_size, entry->uncompressed_size);
      }
      return std::string(reinterpret_cast<const char*>(payload), entry->payload_size);
    }
    position = payload + entry->payload_size;
  }
  die("a fat binary has no PTX");
}

}  // namespace mockgpu
