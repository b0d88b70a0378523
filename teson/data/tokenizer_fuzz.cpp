#include <cstddef>
#include <cstdint>
#include <string>

#include "teson/base/check.h"
#include "teson/data/bpe.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using teson::data::Tokenizer;
  const std::string text(reinterpret_cast<const char*>(data), size);
  if (const auto parsed = Tokenizer::parse(text, "fuzz"); parsed && !parsed->needs_library())
    (void)parsed->encode(text);
  static const Tokenizer tokenizer =
      Tokenizer::from_merges(std::vector<teson::data::Merge>{{101, 32}, {32, 116}, {257, 104}});
  TESON_CHECK(*tokenizer.decode(*tokenizer.encode(text)) == text);
  return 0;
}
