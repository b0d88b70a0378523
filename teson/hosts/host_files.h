#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "teson/actor/actor.h"
#include "teson/actor/endpoints.h"
#include "teson/base/error.h"

namespace teson::hosts {

struct FileEntry {
  std::string path;
  bool is_folder = false;
  std::uint64_t bytes = 0;
  std::uint32_t mode = 0;  ///< permissions
};

/// The files of a machine: an actor of its agent (`teson host`). Whoever has the run's secret may
/// start any process there, so may read and write what the agent's user may. Paths are absolute.
class HostFiles {
 public:
  virtual ~HostFiles() = default;
  /// A file; or a folder, and after it everything in it. Nothing if there is neither.
  virtual Result<std::vector<FileEntry>> list(const std::string& path) = 0;
  /// Of the names and bytes of all that `list` tells; 0 for nothing.
  virtual Result<std::uint64_t> digest(const std::string& path) = 0;
  /// At most so many bytes from `offset` on; fewer at the end of the file.
  virtual Result<std::string> read(const std::string& path, std::uint64_t offset,
                                   std::uint64_t bytes_max) = 0;
  /// From `offset` on the file holds these bytes, and ends with them. Made if it is not there, with
  /// this mode, and so is its folder.
  virtual Result<void> write(const std::string& path, std::uint64_t offset, std::string_view bytes,
                             std::uint32_t mode) = 0;
  virtual Result<void> make_folder(const std::string& path) = 0;
  virtual Result<void> rename(const std::string& from, const std::string& to) = 0;
  /// With all that is in it. Nothing there is no error.
  virtual Result<void> remove(const std::string& path) = 0;

  using endpoints =
      actor::Endpoints<&HostFiles::list, &HostFiles::digest, &HostFiles::read, &HostFiles::write,
                       &HostFiles::make_folder, &HostFiles::rename, &HostFiles::remove>;
};

/// Those of this machine.
class OwnFiles final : public HostFiles {
 public:
  Result<std::vector<FileEntry>> list(const std::string& path) override;
  Result<std::uint64_t> digest(const std::string& path) override;
  Result<std::string> read(const std::string& path, std::uint64_t offset,
                           std::uint64_t bytes_max) override;
  Result<void> write(const std::string& path, std::uint64_t offset, std::string_view bytes,
                     std::uint32_t mode) override;
  Result<void> make_folder(const std::string& path) override;
  Result<void> rename(const std::string& from, const std::string& to) override;
  Result<void> remove(const std::string& path) override;
};

/// Those of another. Each call waits for the answer.
class FarFiles final : public HostFiles {
 public:
  explicit FarFiles(actor::Actor<HostFiles> actor) : actor_(std::move(actor)) {}
  Result<std::vector<FileEntry>> list(const std::string& path) override {
    return actor_.call<&HostFiles::list>(path).wait();
  }
  Result<std::uint64_t> digest(const std::string& path) override {
    return actor_.call<&HostFiles::digest>(path).wait();
  }
  Result<std::string> read(const std::string& path, std::uint64_t offset,
                           std::uint64_t bytes_max) override {
    return actor_.call<&HostFiles::read>(path, offset, bytes_max).wait();
  }
  Result<void> write(const std::string& path, std::uint64_t offset, std::string_view bytes,
                     std::uint32_t mode) override {
    return actor_.call<&HostFiles::write>(path, offset, bytes, mode).wait();
  }
  Result<void> make_folder(const std::string& path) override {
    return actor_.call<&HostFiles::make_folder>(path).wait();
  }
  Result<void> rename(const std::string& from, const std::string& to) override {
    return actor_.call<&HostFiles::rename>(from, to).wait();
  }
  Result<void> remove(const std::string& path) override {
    return actor_.call<&HostFiles::remove>(path).wait();
  }

 private:
  actor::Actor<HostFiles> actor_;
};

/// Copies a file, or a folder with all that is in it, to the same path elsewhere; not if it is
/// there already. If `approve` fails once all is sent, whatever was at that path stays.
Result<void> copy(HostFiles& from, HostFiles& to, const std::filesystem::path& path,
                  const std::function<Result<void>()>& approve = {});

}  // namespace teson::hosts
