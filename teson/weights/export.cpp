#include "teson/weights/export.h"

#include <algorithm>
#include <vector>

#include <fcntl.h>
#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/enum_name.h"
#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/data/bpe.h"
#include "teson/data/chatml.h"
#include "teson/weights/base_model.h"
#include "teson/weights/hugging_face.h"
#include "teson/weights/safetensors.h"
#include "teson/weights/tensor_files.h"
#include "teson/weights/transformers_model.h"

namespace teson::weights {
namespace fs = std::filesystem;
namespace {

constexpr std::uint64_t numbers_at_once = 1U << 20;

// Parameters [first, last) of the source, which go into one file.
struct FilePlan {
  std::size_t first = 0, last = 0;
};

std::vector<FilePlan> plan_files(const std::vector<SourceParameter>& parameters,
                                 const ExportOptions& options) {
  std::vector<FilePlan> files;
  std::uint64_t bytes = 0;
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    const std::uint64_t more = parameters[i].elements * bytes_of(options.type);
    if (files.empty() || bytes + more > options.file_bytes_max) {
      files.push_back({i, i});
      bytes = 0;
    }
    files.back().last = i + 1;
    bytes += more;
  }
  return files;
}

Result<void> write_tensors(const ModelSource& source, const FilePlan& plan, NumberType type,
                           const fs::path& path, const std::stop_token& stop) {
  std::vector<StoredTensor> tensors;
  for (std::size_t i = plan.first; i < plan.last; ++i) {
    const SourceParameter& parameter = source.parameters()[i];
    tensors.push_back({.name = parameter.name, .type = type, .shape = parameter.shape});
  }
  TESON_TRY(const Fd file, open_file(path, O_WRONLY | O_CREAT | O_EXCL));
  TESON_TRY_VOID(write_all(file.get(), encode_header(tensors), path));
  std::vector<float> numbers;
  std::string bytes;
  for (std::size_t i = plan.first; i < plan.last; ++i) {
    const std::uint64_t elements = source.parameters()[i].elements;
    for (std::uint64_t done = 0; done < elements; done += numbers_at_once) {
      if (stop.stop_requested())
        return fail(ErrorKind::aborted, "the export was interrupted; nothing of it is left");
      numbers.resize(std::min(elements - done, numbers_at_once));
      bytes.resize(numbers.size() * bytes_of(type));
      TESON_TRY_VOID(source.read(i, done, numbers));
      write_numbers(type, numbers, std::as_writable_bytes(std::span(bytes)));
      TESON_TRY_VOID(write_all(file.get(), bytes, path));
    }
  }
  return sync_file(file.get(), path);
}

// As transformers names them.
std::string file_name(std::size_t index, std::size_t count) {
  return count == 1 ? tensors_file
                    : fmt::format("model-{:05}-of-{:05}.safetensors", index + 1, count);
}

Result<void> write_weights(const ModelSource& source, const fs::path& folder,
                           const ExportOptions& options, const std::stop_token& stop) {
  const std::vector<FilePlan> files = plan_files(source.parameters(), options);
  std::vector<IndexEntry> index;
  std::uint64_t bytes = 0;
  for (std::size_t i = 0; i < files.size(); ++i) {
    const std::string name = file_name(i, files.size());
    TESON_TRY_VOID(write_tensors(source, files[i], options.type, folder / name, stop));
    for (std::size_t at = files[i].first; at < files[i].last; ++at) {
      index.push_back({source.parameters()[at].name, name});
      bytes += source.parameters()[at].elements * bytes_of(options.type);
    }
  }
  if (files.size() == 1) return {};
  return write_file_atomic(folder / index_file, index_json(index, bytes));
}

Result<void> write_json(const fs::path& path, const nlohmann::ordered_json& json) {
  return write_file_atomic(path, dump_json(json, 2) + "\n");
}

// Returns the ids of special tokens that belong into config.json.
Result<nlohmann::json> write_tokenizer(const ModelSource& source, const fs::path& folder) {
  TESON_TRY(const std::string text, source.tokenizer());
  if (text.empty()) return nlohmann::json::object();
  TESON_TRY(auto config, source.tokenizer_config());
  TESON_TRY(const auto tokenizer, config.tokenizer(text, "the model's tokenizer"));
  // Checkpoints of data.version 1 do not hold their template, nor do runs that continue them on
  // text. Those are known by a learned tokenizer, whose BOS is its end of text.
  const bool is_learned = tokenizer.begin_of_text() == tokenizer.end_of_text();
  const bool has_turns =
      tokenizer.special(data::turn_names[0]) && tokenizer.special(data::turn_names[1]);
  if (has_turns && !config.has_chat_template() && (config.empty() || is_learned))
    config = config.with_chat_template(data::chatml_template)
                 .after_training("", {std::string(data::turn_names[1])}, tokenizer);
  TESON_TRY_VOID(write_file_atomic(folder / "tokenizer.json", tokenizer.json()));
  TESON_TRY_VOID(
      write_json(folder / "tokenizer_config.json", config.tokenizer_settings(tokenizer)));
  TESON_TRY_VOID(
      write_json(folder / "generation_config.json", config.generation_settings(tokenizer)));
  return config.token_ids(tokenizer);
}

// Python adds the base model's tokenizer files where a run had no corpus, and syncs what it writes.
Result<std::string> write_python_model(const ModelSource& source, const fs::path& folder,
                                       const ExportOptions& options, const std::stop_token& stop) {
  nlohmann::json request = {{"dtype", std::string(enum_name(options.type))},
                            {"merge", options.merge},
                            {"file_bytes_max", options.file_bytes_max}};
  request["token_ids"] = nlohmann::json::object();
  if (source.writer() != nullptr) {
    TESON_TRY(request["token_ids"], write_tokenizer(source, folder));
  }
  return export_in_python(source, request, folder, stop);
}

bool has_lora(const ModelSource& source) {
  return source.writer() != nullptr && source.writer()->lora.rank > 0;
}

bool was_mistral(const ModelSource& source) {
  fs::path folder = source.folder();
  if (source.writer() != nullptr) {
    if (const auto record = BaseRecord::find(*source.writer(), folder)) folder = record->folder();
  }
  const auto config = read_file(folder / "config.json").and_then(parse_json);
  return config && config->contains("model_type") && config->at("model_type") == "mistral";
}

Result<std::string> write_model(const ModelSource& source, const fs::path& folder,
                                const ExportOptions& options, const std::stop_token& stop) {
  if (!source.shape()) return write_python_model(source, folder, options, stop);
  TESON_TRY_VOID(write_weights(source, folder, options, stop));
  TESON_TRY(const auto ids, write_tokenizer(source, folder));
  auto config = nlohmann::ordered_json::parse(
      config_json(*source.shape(), {.type = options.type, .was_mistral = was_mistral(source)}));
  config.update(nlohmann::ordered_json(ids));
  TESON_TRY_VOID(write_json(folder / "config.json", config));
  return "AutoModelForCausalLM.from_pretrained loads it";
}

}  // namespace

Result<std::string> export_model(const ModelSource& source, const fs::path& folder,
                                 const ExportOptions& options, const std::stop_token& stop) {
  if (options.merge && !has_lora(source))
    return fail(ErrorKind::invalid, "--merge is for a run with lora.rank above 0; leave it out");
  std::error_code code;
  if (fs::exists(folder, code) && !fs::is_empty(folder, code))
    return fail(ErrorKind::invalid,
                fmt::format("'{}' is there already; name a new folder", folder.string()));
  fs::path partial = fs::absolute(folder, code).lexically_normal();
  if (!partial.has_filename()) partial = partial.parent_path();
  const fs::path whole = partial;
  partial += fmt::format(".partial-{}", ::getpid());
  TESON_TRY_VOID(make_folders(partial));
  auto written = write_model(source, partial, options, stop);
  if (written) {
    fs::rename(partial, whole, code);
    if (code) written = fail_errno("rename", partial, code.value());
  }
  if (!written) fs::remove_all(partial, code);
  return written;
}

}  // namespace teson::weights
