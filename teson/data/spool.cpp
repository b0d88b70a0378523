#include "teson/data/spool.h"

#include <algorithm>

#include <fcntl.h>
#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/file.h"
#include "teson/base/little_endian.h"
#include "teson/base/read_at.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t buffer_bytes = 1 << 20;
struct Head {
  std::uint32_t bytes, origin;  ///< part · 2 + is_tokens
  RecordPlace place;
};
static_assert(sizeof(Head) == Spool::head_bytes);

}  // namespace

Result<Spool> Spool::make(const fs::path& path) {
  TESON_TRY(Fd file, open_file(path, O_RDWR | O_CREAT | O_TRUNC, 0600));
  return Spool(std::move(file), path);
}

Result<Spool> Spool::open(const fs::path& path, std::uint64_t bytes) {
  TESON_TRY(Fd file, open_file(path, O_RDONLY));
  std::error_code code;
  if (fs::file_size(path, code) != bytes || code) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' is not whole: expected {} bytes", path.string(), bytes));
  }
  Spool spool(std::move(file), path);
  spool.written_ = bytes;
  return spool;
}

Result<std::uint64_t> Spool::finish() {
  TESON_TRY_VOID(flush());
  TESON_TRY_VOID(sync_file(file_.get(), path_));
  return written_;
}

Result<void> Spool::flush() {
  if (buffer_.empty()) return {};
  TESON_TRY_VOID(write_all(file_.get(), buffer_, path_));
  written_ += buffer_.size();
  buffer_.clear();
  return {};
}

Result<void> Spool::append(const Document& document) {
  TESON_CHECK(document.bytes.size() <= UINT32_MAX, document.bytes.size());
  const Head head{static_cast<std::uint32_t>(document.bytes.size()),
                  document.part << 1 | (document.is_tokens ? 1U : 0U), document.place};
  put_number(buffer_, head);
  buffer_ += document.bytes;
  return buffer_.size() >= buffer_bytes ? flush() : Result<void>{};
}

Result<void> Spool::for_each(const std::function<Result<void>(const Document&)>& take) {
  TESON_TRY_VOID(flush());
  std::string window;
  std::uint64_t read = 0;
  std::size_t at = 0;
  const auto need = [&](std::size_t bytes) -> Result<void> {
    if (window.size() - at >= bytes) return {};
    window.erase(0, at);
    at = 0;
    const std::size_t kept = window.size();
    window.resize(std::max(kept + buffer_bytes, bytes));
    const auto room = std::as_writable_bytes(std::span(window)).subspan(kept);
    TESON_TRY(const std::size_t got, read_at(file_.get(), read, room, path_));
    window.resize(kept + got);
    read += got;
    if (window.size() >= bytes) return {};
    return fail(ErrorKind::failed, fmt::format("documents in '{}' were cut short", path_.string()));
  };
  while (read - (window.size() - at) < written_) {
    TESON_TRY_VOID(need(sizeof(Head)));
    const auto head = get_number<Head>(std::as_bytes(std::span(window)), at);
    TESON_TRY_VOID(need(sizeof head + head.bytes));
    TESON_TRY_VOID(take({.bytes = std::string_view(window).substr(at + sizeof head, head.bytes),
                         .part = head.origin >> 1,
                         .is_tokens = (head.origin & 1) != 0,
                         .place = head.place}));
    at += sizeof head + head.bytes;
  }
  return {};
}

}  // namespace teson::data
