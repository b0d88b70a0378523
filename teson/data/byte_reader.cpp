#include "teson/data/byte_reader.h"

#include <algorithm>
#include <cerrno>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>
#include <zlib.h>
#include <zstd.h>

#include "teson/base/file.h"

namespace teson::data {
namespace {

constexpr std::size_t piece_bytes = 256 << 10;
constexpr int gzip_alone = 16 + MAX_WBITS;  // as inflateInit2 takes it

}  // namespace

/// An archive is a sequence of members or frames, each with an end of its own.
struct ByteReader::Unpacker {
  virtual ~Unpacker() = default;
  /// Unpacks some of `packed` from `used` on into `out`, and moves both. What is wrong, or null.
  virtual const char* unpack(const std::string& packed, std::size_t& used, char* out,
                             std::size_t& size) = 0;
  bool inside = false;  ///< a member has begun and not ended
  bool more = false;    ///< there was no room for all that it had
};

struct ByteReader::Gzip final : Unpacker {
  z_stream stream{};

  Gzip() {
    if (inflateInit2(&stream, gzip_alone) != Z_OK) throw std::bad_alloc();
  }
  ~Gzip() override { inflateEnd(&stream); }

  const char* unpack(const std::string& packed, std::size_t& used, char* out,
                     std::size_t& size) override {
    if (!inside) inflateReset(&stream);
    inside = true;
    // zlib does not write to its input.
    stream.next_in = reinterpret_cast<Bytef*>(const_cast<char*>(packed.data() + used));
    stream.avail_in = static_cast<uInt>(packed.size() - used);
    stream.next_out = reinterpret_cast<Bytef*>(out);
    stream.avail_out = static_cast<uInt>(size);
    const int status = inflate(&stream, Z_NO_FLUSH);
    used = packed.size() - stream.avail_in;
    size -= stream.avail_out;
    more = stream.avail_out == 0;
    if (status == Z_STREAM_END) inside = more = false;
    // Z_BUF_ERROR only says that nothing could be done.
    if (status == Z_OK || status == Z_STREAM_END || status == Z_BUF_ERROR) return nullptr;
    return stream.msg != nullptr ? stream.msg : zError(status);
  }
};

struct ByteReader::Zstd final : Unpacker {
  ZSTD_DStream* stream = ZSTD_createDStream();

  Zstd() {
    if (stream == nullptr) throw std::bad_alloc();
  }
  ~Zstd() override { ZSTD_freeDStream(stream); }

  const char* unpack(const std::string& packed, std::size_t& used, char* out,
                     std::size_t& size) override {
    ZSTD_inBuffer from{packed.data(), packed.size(), used};
    ZSTD_outBuffer to{out, size, 0};
    const std::size_t left = ZSTD_decompressStream(stream, &to, &from);
    if (ZSTD_isError(left) != 0) return ZSTD_getErrorName(left);
    used = from.pos;
    more = to.pos == to.size && left != 0;
    size = to.pos;
    inside = left != 0;
    return nullptr;
  }
};

ByteReader::ByteReader(std::string path, Fd file)
    : path_(std::move(path)), file_(std::move(file)) {}
ByteReader::ByteReader(ByteReader&&) noexcept = default;
ByteReader::~ByteReader() = default;

Result<ByteReader> ByteReader::open(const std::string& path) {
  TESON_TRY(Fd file, open_file(path, O_RDONLY));
  return ByteReader(path, std::move(file));
}

Result<void> ByteReader::fill() {
  packed_.resize(piece_bytes);
  used_ = 0;
  ssize_t got = -1;
  do {
    got = ::read(file_.get(), packed_.data(), packed_.size());
  } while (got < 0 && errno == EINTR);
  packed_.resize(static_cast<std::size_t>(std::max<ssize_t>(got, 0)));
  if (got < 0) return fail_errno("read", path_, errno);
  digest_.update(packed_);
  if (!begun_ && packed_.starts_with("\x1F\x8B")) unpacker_ = std::make_unique<Gzip>();
  if (!begun_ && packed_.starts_with("\x28\xB5\x2F\xFD")) unpacker_ = std::make_unique<Zstd>();
  begun_ = true;
  return {};
}

Result<std::size_t> ByteReader::read(std::string& out) {
  while (true) {
    if (used_ == packed_.size() && !(unpacker_ && unpacker_->more)) TESON_TRY_VOID(fill());
    if (!unpacker_) {
      out += packed_;
      used_ = packed_.size();
      return packed_.size();
    }
    if (packed_.empty() && !unpacker_->more) {
      if (!unpacker_->inside) return 0;
      return fail(ErrorKind::invalid,
                  fmt::format("'{}' is cut short: its archive does not end; get it again", path_));
    }
    const std::size_t before = out.size();
    out.resize(before + piece_bytes);
    std::size_t size = piece_bytes;
    const char* wrong = unpacker_->unpack(packed_, used_, out.data() + before, size);
    out.resize(before + (wrong != nullptr ? 0 : size));
    if (wrong != nullptr) {
      return fail(ErrorKind::invalid,
                  fmt::format("'{}' cannot be unpacked: {}; get it again", path_, wrong));
    }
    if (size > 0) return size;
  }
}

Result<std::string> sha256_of_file(const std::string& path, const std::stop_token& stop) {
  TESON_TRY(ByteReader reader, ByteReader::open(path));
  for (std::string bytes; !stop.stop_requested(); bytes.clear()) {
    TESON_TRY(const std::size_t got, reader.read(bytes));
    if (got == 0) return reader.sha256();
  }
  return fail(ErrorKind::aborted, fmt::format("reading '{}' was stopped", path));
}

}  // namespace teson::data
