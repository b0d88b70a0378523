#include "teson/data/origins.h"

#include <algorithm>
#include <span>
#include <utility>

#include <fcntl.h>

#include "teson/base/enum_name.h"
#include "teson/base/file.h"
#include "teson/base/read_at.h"
#include "teson/data/prepare.h"
#include "teson/data/prepared_files.h"
#include "teson/data/sampler.h"

namespace teson::data {
namespace {

static_assert(sizeof(Origin) == 24);

// The document that holds a token of the training split.
struct Holder {
  Origin origin;
  std::uint64_t end = 0;  // its last token and one
};

// Without a whole file of origins, the split counts as one document of no source.
Holder holder_of(const PreparedCorpus& corpus, std::uint64_t token) {
  const Holder unknown{{.place = {.source = UINT32_MAX}}, corpus.train().size()};
  const std::filesystem::path path = corpus.folder() / origins_file;
  const auto file = open_file(path, O_RDONLY);
  if (!file) return unknown;
  Holder found = unknown;
  for (std::uint64_t low = 0, high = corpus.manifest().train.documents; low < high;) {
    const std::uint64_t middle = low + (high - low) / 2;
    Origin origin;
    const auto bytes = std::as_writable_bytes(std::span(&origin, 1));
    if (read_at(file->get(), middle * sizeof origin, bytes, path) != sizeof origin) return unknown;
    if (origin.token <= token) {
      found.origin = origin;
      low = middle + 1;
    } else {
      found.end = origin.token;
      high = middle;
    }
  }
  return found;
}

Result<std::string> text_between(const PreparedCorpus& corpus, std::uint64_t begin,
                                 std::uint64_t end) {
  std::vector<std::int64_t> tokens(end - begin);
  TESON_TRY_VOID(corpus.train().read(begin, tokens));
  std::string text;
  for (const std::int64_t token : tokens)
    text += corpus.tokenizer().bytes_of(static_cast<TokenId>(std::max(token, ~token)));
  return text;
}

Result<void> name_source(const PreparedCorpus& corpus, const Origin& origin, std::uint64_t token,
                         Excerpt& excerpt) {
  using enum RecordPlace::Unit;
  const auto& sources = corpus.manifest().sources;
  const RecordPlace& place = origin.place;
  if (place.source >= sources.size() || place.unit > text_line) return {};
  excerpt.file = sources[place.source].source.path;
  excerpt.unit = enum_name(place.unit == text_line ? line : place.unit);
  excerpt.number = place.number;
  if (place.unit != text_line) return {};
  TESON_TRY(const std::string before, text_between(corpus, origin.token, token));
  excerpt.number += static_cast<std::uint64_t>(std::ranges::count(before, '\n'));
  return {};
}

}  // namespace

Result<OriginWriter> OriginWriter::make(const std::filesystem::path& folder) {
  OriginWriter writer;
  writer.path_ = folder / origins_file;
  TESON_TRY(writer.file_, open_file(writer.path_, O_WRONLY | O_CREAT | O_TRUNC));
  return writer;
}

Result<void> OriginWriter::append(const Origin& origin) {
  constexpr std::size_t buffered_bytes_max = 1 << 16;
  buffer_.append(reinterpret_cast<const char*>(&origin), sizeof origin);
  return buffer_.size() < buffered_bytes_max ? Result<void>() : flush();
}

Result<void> OriginWriter::flush() {
  return write_all(file_.get(), std::exchange(buffer_, {}), path_);
}

Result<void> OriginWriter::finish() {
  TESON_TRY_VOID(flush());
  return sync_file(file_.get(), path_);
}

Result<std::vector<Excerpt>> excerpts_of(const PreparedCorpus& corpus, const Sampler& sampler,
                                         SampleId sample) {
  std::vector<Excerpt> excerpts;
  std::size_t first = 0;
  for (const TokenRange& range : sampler.ranges_of(sample)) {
    for (std::uint64_t begin = range.begin; begin < range.end;) {
      const Holder holder = holder_of(corpus, begin);
      const std::uint64_t end = std::min(holder.end, range.end);
      Excerpt& excerpt = excerpts.emplace_back(Excerpt{.first = first, .tokens = end - begin});
      TESON_TRY(excerpt.text, text_between(corpus, begin, end));
      TESON_TRY_VOID(name_source(corpus, holder.origin, begin, excerpt));
      first += excerpt.tokens;
      begin = end;
    }
  }
  return excerpts;
}

}  // namespace teson::data
