#include "teson/data/conversation_index.h"

#include <fcntl.h>

#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/read_at.h"
#include "teson/data/prepared_files.h"

namespace teson::data {
namespace fs = std::filesystem;

static_assert(sizeof(IndexedConversation) == 16);

Result<IndexEntry> write_index(const fs::path& path,
                               std::span<const IndexedConversation> conversations) {
  if (conversations.empty()) return IndexEntry{};
  const std::string_view bytes(reinterpret_cast<const char*>(conversations.data()),
                               conversations.size_bytes());
  TESON_TRY_VOID(write_file_atomic(path, bytes));
  return IndexEntry{conversations.size(), hash64(bytes)};
}

Result<std::vector<IndexedConversation>> read_index(const fs::path& path, const IndexEntry& entry,
                                                    std::uint64_t tokens) {
  std::vector<IndexedConversation> conversations;
  if (entry.conversations == 0) return conversations;
  const auto damaged = [&] {
    return fail(ErrorKind::invalid, "the index '{}' is damaged; prepare the corpus again",
                path.string());
  };
  const auto file = open_file(path, O_RDONLY);
  if (!file) return fail(part_error(path, file.error()));
  std::error_code code;
  if (fs::file_size(path, code) / sizeof(IndexedConversation) != entry.conversations || code)
    return damaged();
  conversations.resize(entry.conversations);
  TESON_TRY_VOID(read_at(file->get(), 0, std::as_writable_bytes(std::span(conversations)), path));
  if (hash64(std::as_bytes(std::span(conversations))) != entry.checksum) return damaged();
  std::uint64_t end = 0;
  for (const IndexedConversation& each : conversations) {
    if (each.begin < end || each.begin > tokens || each.tokens > tokens - each.begin)
      return damaged();
    end = each.begin + each.tokens;
  }
  return conversations;
}

}  // namespace teson::data
