#include "teson/weights/tensor_files.h"

#include <algorithm>
#include <cerrno>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>

#include "teson/base/check.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/read_at.h"
#include "teson/weights/hugging_face.h"

namespace teson::weights {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t numbers_at_once = 256 * 1024;

Result<void> read_bytes(int fd, std::uint64_t offset, std::span<char> into, const fs::path& path) {
  TESON_TRY(const std::size_t got, read_at(fd, offset, std::as_writable_bytes(into), path));
  if (got == into.size()) return {};
  return fail(ErrorKind::failed, fmt::format("'{}' was cut off meanwhile", path.string()));
}

Result<std::vector<StoredTensor>> read_header(int fd, const fs::path& path) {
  TESON_TRY(const auto info, stat_file(fd, path));
  const auto file_bytes = static_cast<std::uint64_t>(info.st_size);
  std::string bytes(std::min<std::uint64_t>(8, file_bytes), '\0');
  TESON_TRY_VOID(read_bytes(fd, 0, bytes, path));
  TESON_TRY(const std::size_t length, header_length(bytes, file_bytes));
  bytes.resize(bytes.size() + length);
  TESON_TRY_VOID(read_bytes(fd, 0, bytes, path));
  return decode_header(bytes, file_bytes);
}

}  // namespace

Result<TensorFiles> TensorFiles::open(const fs::path& folder) {
  std::vector<std::string> names = {tensors_file};
  if (!file_exists(folder / tensors_file)) {
    if (!file_exists(folder / index_file))
      return fail(ErrorKind::invalid,
                  fmt::format("'{}' has neither {} nor {}: weights in other formats must be "
                              "converted first, and random ones saved with save_pretrained",
                              folder.string(), tensors_file, index_file));
    TESON_TRY(const std::string text, read_file(folder / index_file, header_bytes_max));
    auto named = parse_index_json(text);
    if (!named) return fail(named.error().in(fmt::format("'{}'", (folder / index_file).string())));
    names = std::move(*named);
  }
  TensorFiles files;
  for (const std::string& name : names)
    TESON_TRY_VOID(files.add(folder / name));
  return files;
}

Result<void> TensorFiles::add(const fs::path& path) {
  TESON_TRY(Fd fd, open_file(path, O_RDONLY));
  auto tensors = read_header(fd.get(), path);
  if (!tensors) return fail(tensors.error().in(fmt::format("'{}'", path.string())));
  for (StoredTensor& tensor : *tensors) {
    const std::string name = tensor.name;
    file_of_.emplace(name, files_.size());
    if (!tensors_.emplace(name, std::move(tensor)).second)
      return fail(ErrorKind::invalid,
                  fmt::format("'{}': tensor '{}' is in another file too", path.string(), name));
  }
  files_.push_back({path, std::move(fd)});
  return {};
}

Result<void> TensorFiles::read(const std::string& name, std::uint64_t first,
                               std::span<float> into) const {
  const StoredTensor& tensor = tensors_.at(name);
  const File& file = files_[file_of_.at(name)];
  if (!tensor.type)
    return fail(ErrorKind::invalid,
                fmt::format("'{}': tensor '{}' is not of fp32, fp16 or bf16, and cannot be read",
                            file.path.string(), name));
  TESON_CHECK(first + into.size() <= tensor.elements(), first, into.size(), tensor.elements());
  const std::size_t unit = bytes_of(*tensor.type);
  std::vector<char> bytes(std::min(into.size(), numbers_at_once) * unit);
  for (std::size_t done = 0; done < into.size(); done += numbers_at_once) {
    const std::size_t count = std::min(into.size() - done, numbers_at_once);
    const std::span<char> part(bytes.data(), count * unit);
    TESON_TRY_VOID(
        read_bytes(file.fd.get(), tensor.offset + (first + done) * unit, part, file.path));
    read_numbers(*tensor.type, std::as_bytes(part), into.subspan(done, count));
  }
  return {};
}

}  // namespace teson::weights
