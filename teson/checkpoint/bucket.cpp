#include "teson/checkpoint/bucket.h"

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <limits>
#include <optional>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <sys/mman.h>
#include <unistd.h>

#include "teson/base/url.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;
namespace {

// A stopping run still needs its bucket, as long as that answers.
constexpr Duration silence_after_stop = std::chrono::seconds(5);

thread_local std::stop_token bucket_stop;

class BucketDisk final : public SystemDisk {
 public:
  // Each file is one request, so that no multipart upload can be left behind.
  Traits traits() const override {
    return {.has_folders = false, .verifies_writes = true, .file_bytes_max = 64U << 20};
  }
  Result<std::uint64_t> free_bytes(const fs::path& /*folder*/) override {
    return std::numeric_limits<std::int64_t>::max();
  }
  Result<void> make_folder(const fs::path& /*path*/) override { return {}; }
  Result<Fd> create(const fs::path& path) override {
    Fd file(::memfd_create("upload", MFD_CLOEXEC));
    if (!file) return fail_errno("buffer", path, errno);
    return file;
  }
  Result<void> sync(int fd, const fs::path& path) override {
    return tell("upload", path, {{"file", fmt::format("/proc/{}/fd/{}", ::getpid(), fd)}});
  }
  Result<void> sync_folder(const fs::path& path) override { return tell("flush", path, {}); }
  Result<void> rename(const fs::path& from, const fs::path& to) override {
    return tell("move", from, {{"to", to.string()}});
  }
  Result<void> remove(const fs::path& path) override { return tell("remove", path, {}); }
  Result<void> touch(const fs::path& path) override { return replace(path, ""); }
  Result<bool> discard(const fs::path& path) override {
    return remove(path).map([] { return true; });
  }
  Result<void> replace(const fs::path& path, std::string_view text) override {
    return tell("write", path, {{"text", text}});
  }
  Result<std::map<std::string, std::uint64_t>> list(const fs::path& folder) override {
    TESON_TRY(const auto listed, ask_bucket("list", folder, {}));
    return listed.get<std::map<std::string, std::uint64_t>>();
  }
  Result<bool> contains(const fs::path& path) override {
    return open(path).map([](const Source& file) { return file.read != nullptr; });
  }
  Result<Source> open(const fs::path& path) override {
    TESON_TRY(const auto size, ask_bucket("size", path, {}));
    if (size.is_null()) return Source{};
    return Source{
        .size = size.get<std::uint64_t>(), .is_remote = true, .read = std::bind_front(read, path)};
  }

 private:
  static Result<std::size_t> read(const fs::path& url, std::uint64_t offset,
                                  std::span<std::byte> into) {
    std::size_t got = 0;
    const auto take = [&](std::string_view data) -> Result<void> {
      const std::size_t bytes = std::min(data.size(), into.size() - got);
      std::memcpy(into.data() + std::exchange(got, got + bytes), data.data(), bytes);
      return {};
    };
    if (!into.empty())
      TESON_TRY_VOID(ask_bucket("read", url, {{"offset", offset}, {"count", into.size()}}, take));
    return got;
  }
  static Result<void> tell(const char* action, const fs::path& url, nlohmann::json request) {
    return ask_bucket(action, url, std::move(request)).map([](const nlohmann::json&) {});
  }
};

}  // namespace

Result<nlohmann::json> ask_bucket(const char* action, const fs::path& url, nlohmann::json request,
                                  const data::PythonHelper::TakeData& take) {
  thread_local std::optional<data::PythonHelper> helper;
  const char* const python = std::getenv("TESON_STORAGE_PYTHON");
  if (!helper) helper.emplace(python != nullptr ? python : "");
  helper->stop_with(bucket_stop, silence_after_stop);
  request["command"] = "storage";
  request["action"] = action;
  auto answer = helper->call(request, url.string(), take);
  if (answer) return answer;
  helper.reset();
  if (answer.error().kind == ErrorKind::aborted)
    return fail(ErrorKind::aborted, "stopped waiting for '{}'", url.string());
  return fail(ErrorKind::failed, answer.error().message);
}

void stop_bucket_requests_with(std::stop_token stop) {
  bucket_stop = std::move(stop);
}

Disk& disk_of(const fs::path& place, Disk& local) {
  static BucketDisk bucket;
  return is_url(place) ? bucket : local;
}

}  // namespace teson::checkpoint
