#include "teson/weights/base_model.h"

#include <algorithm>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/stat.h>

#include "teson/base/append.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/base/url.h"
#include "teson/job/run_folder.h"
#include "teson/weights/base_weights.h"

namespace teson::weights {
namespace fs = std::filesystem;
namespace {

constexpr const char* fingerprint_file = "fingerprint";
constexpr const char* digest_file = "digest";  // of the values, a space, and the files' stamp
constexpr std::uint64_t sample_elements = 256;
constexpr std::size_t kept_bytes_max = 512U << 20;

Result<std::string> fingerprint_of(const fs::path& model, const ModelSource& source) {
  Sha256 hash;
  hash.update(read_file(model / "config.json", kept_bytes_max).value_or(""));
  for (std::size_t i = 0; i < source.parameters().size(); ++i) {
    const SourceParameter& tensor = source.parameters()[i];
    hash.update(fmt::format("{} {}\n", tensor.name, tensor.shape));
    std::vector<float> sample(std::min(tensor.elements, sample_elements));
    if (sample.empty() || !tensor.is_float) continue;
    const std::uint64_t last = tensor.elements - sample.size();
    for (const std::uint64_t first : {std::uint64_t{0}, last / 2, last}) {
      TESON_TRY_VOID(source.read(i, first, sample));
      hash.update(std::as_bytes(std::span(sample)));
    }
  }
  return hash.finish();
}

// Changes whenever a file in the folder is written, whatever its modification time is set to.
std::string stamp_of(const fs::path& folder) {
  std::set<std::string> lines;
  std::error_code code;
  for (const auto& entry : fs::directory_iterator(folder, code)) {
    struct stat info{};
    if (::stat(entry.path().c_str(), &info) != 0) continue;
    lines.insert(fmt::format("{} {} {} {}", entry.path().filename().string(), info.st_size,
                             info.st_ctim.tv_sec, info.st_ctim.tv_nsec));
  }
  return fmt::format(" {:016x}", hash64(fmt::format("{}", lines)));
}

}  // namespace

bool builds_on_base_model(const job::Config& config) {
  return !config.train.init_from.empty() &&
         (config.model.module == job::transformers_module || config.lora.rank > 0);
}

BaseRecord::BaseRecord(job::Config config) : config_(std::move(config)) {}

std::optional<BaseRecord> BaseRecord::find(const job::Config& writer, const fs::path& checkpoint) {
  for (const fs::path& folder : {checkpoint / "../..", job::run_dir(writer)}) {
    auto run = job::load_config(job::RunPaths{folder}.config());
    if (!run || !job::config_difference(*run, writer).empty()) continue;
    run->run.dir = folder.string();
    BaseRecord record(std::move(*run));
    if (file_exists(record.folder() / fingerprint_file)) return record;
  }
  return std::nullopt;
}

fs::path BaseRecord::folder() const {
  return job::run_dir(config_) / "base_config";
}

Result<void> BaseRecord::write(const fs::path& model, const std::stop_token& stop) const {
  TESON_TRY(const auto source, ModelSource::open_base(model));
  TESON_TRY(const std::string fingerprint, fingerprint_of(model, *source));
  if (read_file(folder() / fingerprint_file) == fingerprint) return write_digest(*source, stop);
  std::error_code code;
  fs::remove_all(folder(), code);
  TESON_TRY_VOID(make_folders(folder()));
  std::vector<const char*> names = {"config.json", "preprocessor_config.json",
                                    "processor_config.json", "video_preprocessor_config.json"};
  if (!job::has_corpus(config_)) {
    append(names, {"generation_config.json", "tokenizer.json", "tokenizer_config.json",
                   "special_tokens_map.json", "chat_template.jinja", "vocab.json", "merges.txt",
                   "added_tokens.json", "tokenizer.model"});
  }
  for (const char* name : names) {
    if (!file_exists(model / name)) continue;
    TESON_TRY(const std::string bytes, read_file(model / name, kept_bytes_max));
    TESON_TRY_VOID(write_file_atomic(folder() / name, bytes));
  }
  TESON_TRY_VOID(write_digest(*source, stop));
  // Last, so that a record with a fingerprint is whole.
  return write_file_atomic(folder() / fingerprint_file, fingerprint);
}

Result<void> BaseRecord::write_digest(const ModelSource& source,
                                      const std::stop_token& stop) const {
  if (config_.lora.rank == 0 || !config_.train.init_revision.empty()) return {};
  const std::string stamp = stamp_of(source.folder());
  if (read_file(folder() / digest_file).value_or("").ends_with(stamp)) return {};
  TESON_TRY(const std::string digest, digest_of_values(source, stop));
  return write_file_atomic(folder() / digest_file, digest + stamp);
}

Result<void> BaseRecord::check(const fs::path& model) const {
  const auto refuse = [&](const std::string& problem) {
    return fail(ErrorKind::invalid,
                "the run needs its base model, since checkpoints hold only trained "
                "weights, but {}. Put the original back at '{}'; a link will do",
                problem, model.string());
  };
  if (!is_url(model) && !file_exists(model)) return refuse("it is gone");
  const auto is_same = [&]() -> Result<bool> {
    TESON_TRY(const auto source, ModelSource::open_base(model));
    TESON_TRY(const std::string found, fingerprint_of(model, *source));
    if (read_file(folder() / fingerprint_file).value_or(found) != found) return false;
    const auto kept = read_file(folder() / digest_file);
    if (!kept || kept->ends_with(stamp_of(source->folder()))) return true;
    TESON_TRY(const std::string digest, digest_of_values(*source));
    return kept->starts_with(digest);
  }();
  if (!is_same) return refuse("it cannot be read: " + is_same.error().message);
  if (*is_same) return {};
  return refuse("its config.json or weights have changed since the run began");
}

}  // namespace teson::weights
