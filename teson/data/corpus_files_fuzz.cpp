#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include <nlohmann/json.hpp>
#include <sys/mman.h>

#include "teson/base/check.h"
#include "teson/base/fd.h"
#include "teson/base/file.h"
#include "teson/data/json_lines.h"
#include "teson/data/marked_text.h"
#include "teson/data/megatron_index.h"
#include "teson/data/prepare.h"
#include "teson/data/source_format.h"
#include "teson/data/token_file.h"
#include "teson/data/token_shards.h"

namespace {

/// As a file of text, of JSON lines and of tokens, packed or not.
void read_as_corpus(std::string_view bytes) {
  using namespace teson::data;
  const teson::Fd file(::memfd_create("corpus", MFD_CLOEXEC));
  const std::string path = "/proc/self/fd/" + std::to_string(file.get());
  TESON_CHECK(teson::write_all(file.get(), bytes, path));
  const CorpusOptions options{.end_of_text = 7, .vocabulary = 300, .threads = 1};
  const auto take = [](std::string_view) { return teson::Result<void>{}; };
  (void)read_token_file(path, options, take);
  (void)names_a_document_field({.path = path}, options);
  // The readers in Python have tests/data/reader_fuzz_test.py.
  if (recognise({.path = path}, options) == SourceKind::text)
    (void)read_documents(options, {{.path = path}}, take);
  for (auto index = MegatronIndex::open(path); index && index->next_document().value_or(0) > 0;) {
  }
}

void read_as_chat(std::string_view bytes) {
  using namespace teson::data;
  static const Tokenizer tokenizer = Tokenizer::from_merges({});
  static Encoder encoder(tokenizer);
  std::vector<TokenId> ids;
  (void)encode_marked_text(marked_text_begins + std::string(bytes), tokenizer, encoder, ids);
  if (const auto config = TokenizerConfig::parse(bytes, "fuzz")) {
    const auto trained = config->after_training("template", {"<|endoftext|>"}, tokenizer);
    TESON_CHECK(config->chat_format(tokenizer, "").is_object());
    TESON_CHECK(trained.generation_settings(tokenizer).contains("eos_token_id"));
  }
}

}  // namespace

/// Shard header, manifest, a JSON line of a corpus, and whole files of one.
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace teson::data;
  const std::string_view text(reinterpret_cast<const char*>(data), size);
  if (const auto header = decode_shard_header(std::as_bytes(std::span(data, size)), "fuzz")) {
    TESON_CHECK(encode_shard_header(*header) == text.substr(0, ShardHeader::header_bytes));
  }
  if (const auto manifest = decode_manifest(text, "fuzz"))
    TESON_CHECK(decode_manifest(encode_manifest(*manifest), "again") == *manifest);
  (void)text_of_json_line(text, "text");
  read_as_corpus(text);
  read_as_chat(text);
  return 0;
}
