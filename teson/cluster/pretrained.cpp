#include "teson/cluster/pretrained.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/utf8.h"
#include "teson/cluster/hub.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/resume.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/data/job_data.h"
#include "teson/data/prepared_files.h"
#include "teson/data/text_reader.h"
#include "teson/job/model_kind.h"
#include "teson/job/run_folder.h"
#include "teson/weights/base_model.h"
#include "teson/weights/base_weights.h"
#include "teson/weights/hugging_face.h"
#include "teson/weights/model_source.h"
#include "teson/weights/tensor_files.h"
#include "teson/weights/transformers_model.h"

namespace teson::cluster {
namespace fs = std::filesystem;
namespace {

constexpr int newest_train_version = 2;
constexpr std::size_t template_bytes_max = 1 << 20;
constexpr std::size_t tokenizer_bytes_max = 256 << 20;

bool is_there(const fs::path& path) {
  std::error_code code;
  return fs::exists(path, code);
}

bool has_weights(const fs::path& model) {
  return is_there(model / weights::tensors_file) || is_there(model / weights::index_file);
}

// A second copy, from which a damaged corpus can be prepared again.
fs::path kept_tokenizer(const job::Config& config) {
  return job::prepared_dir(config) / "first_tokenizer.json";
}

// A key that holds a path or a Hub name, with the key of its revision.
struct Reference {
  const char* key;
  std::string& name;
  std::string& revision;

  // Afterwards, Hub names and only they have a revision. The arguments are the run's record.
  void settle(const std::string& name_before, const std::string& revision_before) const {
    if (name.empty()) return;
    if (name == name_before && !revision_before.empty()) {
      if (is_commit(revision)) return;
      if (!revision.empty())
        console::tell(fmt::format("{}: the run keeps commit {}, wherever '{}' points now\n", key,
                                  revision_before, revision));
      revision = revision_before;
    } else if (revision.empty()) {
      const std::string path = fs::absolute(name).string();
      if (path != name_before && is_hub_name(name)) {
        revision = "main";
      } else {
        name = path;
      }
    }
  }
};

// A model that began with other tokens would read nonsense, and say nothing. Special ones may have
// been added or renamed.
Result<void> check_same_tokens(const job::Config& config, const data::Tokenizer& ours,
                               const data::Tokenizer& theirs) {
  const std::size_t tokens = std::min(ours.vocabulary_size(), theirs.vocabulary_size());
  for (data::TokenId id = 0; id < tokens; ++id) {
    const std::string_view here = ours.bytes_of(id), there = theirs.bytes_of(id);
    const bool in_both = !here.empty() && !there.empty();
    if (here == there || !in_both || ours.special(here) || theirs.special(there)) continue;
    return fail(ErrorKind::invalid,
                fmt::format("data.tokenizer is another one than that of train.init_from: token {} "
                            "is '{}' in '{}' and '{}' in '{}'. Leave data.tokenizer out: the "
                            "model brings its own",
                            id, console::printable(here), config.data.tokenizer,
                            console::printable(there), config.train.init_from));
  }
  return {};
}

// Which key of the job needs a Python model; null if none does.
const char* key_that_needs_python(const job::Config& config) {
  if (config.lora.rank > 0) return "lora.rank";
  if (config.train.route) return "train.route";
  if (!config.model.loss.empty()) return "model.loss";
  if (!job::parse_rope_scaling(config.model.rope_scaling.value_or("none")))
    return "model.rope_scaling";
  if (job::has_corpus(config)) return nullptr;
  return config.data.dataset.empty() ? "data.function" : "data.dataset";
}

// Empty if the built-in model can run this job on the Hugging Face model in `folder`.
std::string why_not_built_in(const job::Config& config, const fs::path& folder) {
  if (const char* key = key_that_needs_python(config)) return fmt::format("{} is set", key);
  const auto shape = read_file(folder / "config.json").and_then(weights::parse_config_json);
  return shape ? "" : "the built-in model does not fit (" + shape.error().message + ")";
}

// Runs from before there was a choice do not record it.
Result<void> keep_version(const char* key, std::optional<int>& given, std::optional<int> recorded) {
  const int version = recorded.value_or(1);
  if (std::exchange(given, version).value_or(version) == version) return {};
  return fail(ErrorKind::invalid,
              fmt::format("{}: the run began with {}, and keeps its tokens and bits; leave the "
                          "key out, or name another folder (--run-dir)",
                          key, version));
}

// A job may give its base model a longer context, other RoPE settings and more tokens.
job::ModelSection amended(job::ModelSection base, const job::ModelSection& given) {
  if (given.context) base.context = given.context;
  if (given.rope_theta) base.rope_theta = given.rope_theta;
  if (given.rope_scaling) base.rope_scaling = given.rope_scaling;
  base.vocabulary = std::max(base.vocabulary, given.vocabulary);
  return base;
}

class Finder {
 public:
  Finder(job::Config& config, bool start_anew, std::stop_token stop, bool submits)
      : config_(config),
        stop_(std::move(stop)),
        submits_(submits),
        before_(resumed_config(config, start_anew)) {}

  Result<Pretrained> find(Needs needs) {
    const job::Config before = before_.value_or(job::Config{});
    model_.settle(before.train.init_from, before.train.init_revision);
    tokenizer_.settle(before.data.tokenizer, before.data.tokenizer_revision);
    // The run's record must be readable again, although paths have grown.
    TESON_TRY_VOID(job::validate_config(config_, "the configuration with absolute paths"));
    TESON_TRY_VOID(follow_record());
    TESON_TRY_VOID(choose_builder());
    if (needs == Needs::weights) TESON_TRY_VOID(take_weights());
    TESON_TRY_VOID(take_shape());
    if (needs >= Needs::tokenizer && job::has_corpus(config_)) {
      TESON_TRY_VOID(take_tokenizer());
      TESON_TRY_VOID(admit_library());
      TESON_TRY_VOID(take_new_tokens());
      TESON_TRY_VOID(take_chat_template());
    }
    return std::move(found_);
  }

 private:
  Result<void> follow_record() {
    // The folder may hold another job, as when `teson prepare` fills a data.prepared of its own.
    if (before_ &&
        (before_->train.init_from != model_.name || before_->data.corpus != config_.data.corpus ||
         (before_->data.tokenizer != tokenizer_.name && !config_.data.prepared.empty() &&
          before_->data.prepared != fs::absolute(config_.data.prepared))))
      before_.reset();
    if (!before_) {
      if (!config_.train.version) config_.train.version = newest_train_version;
      return {};
    }
    TESON_TRY_VOID(keep_version("data.version", config_.data.version, before_->data.version));
    return keep_version("train.version", config_.train.version, before_->train.version);
  }

  Result<fs::path> locate(const Reference& reference, bool weights = false) const {
    if (reference.revision.empty()) return fs::path(reference.name);
    auto folder =
        download({reference.name, reference.revision, weights, config_.model.python}, stop_);
    if (!folder) return fail(folder.error().in(reference.key));
    reference.revision = folder->filename().string();
    return folder;
  }

  Result<void> open_model() {
    if (source_) return {};
    TESON_TRY(found_.model, locate(model_));
    if (!model_.revision.empty() && !is_there(found_.model / "config.json")) {
      return fail(ErrorKind::invalid,
                  fmt::format("train.init_from: '{}' has no config.json; name a whole model in the "
                              "format of transformers, not an adapter or a GGUF file",
                              model_.name));
    }
    TESON_TRY(source_, weights::ModelSource::open_without_weights(found_.model));
    return {};
  }

  bool uses_transformers() const { return config_.model.module == job::transformers_module; }

  // Decides between the built-in model and transformers, unless the job or the run has.
  Result<void> choose_builder() {
    if (model_.name.empty() || (!job::is_built_in(config_) && !uses_transformers())) return {};
    if (!before_) {
      TESON_TRY_VOID(open_model());
      if (source_->writer() != nullptr) return check_run_as_base();
      if (!uses_transformers()) {
        const std::string reason = why_not_built_in(config_, found_.model);
        if (reason.empty()) return {};
        console::tell(fmt::format("model:  built by transformers, since {}\n", reason));
      }
    } else if (before_->model.module != job::transformers_module && !uses_transformers() &&
               key_that_needs_python(config_) == nullptr) {
      return {};
    }
    config_.model.module = job::transformers_module;
    if (!config_.train.route && before_) config_.train.route = before_->train.route;
    if (!config_.train.route) config_.train.route = job::Route::automatic;
    TESON_TRY_VOID(job::validate_config(config_, "the job with transformers' model"));
    return {};
  }

  // transformers reads no checkpoints.
  Result<void> check_run_as_base() const {
    const job::Config& writer = *source_->writer();
    if (writer.model.module != job::transformers_module && !uses_transformers() &&
        key_that_needs_python(config_) == nullptr)
      return {};
    return fail(
        ErrorKind::invalid,
        fmt::format("train.init_from: '{}' is a run, but this job's model is built by "
                    "transformers. Export it first (teson export {} FOLDER{}), and name "
                    "that folder",
                    model_.name, shell_word(model_.name), writer.lora.rank > 0 ? " --merge" : ""));
  }

  Result<void> take_shape() {
    if (before_ && uses_transformers() && !config_.model.vocabulary)
      config_.model.vocabulary = before_->model.vocabulary;
    if (model_.name.empty() || !job::is_built_in(config_)) return {};
    if (before_) {
      const fs::path record = job::RunPaths{job::run_dir(config_)}.config();
      return job::take_numbers(config_, before_->model, fmt::format("'{}'", record.string()));
    }
    TESON_TRY_VOID(open_model());
    if (const auto& shape = source_->shape())
      return job::take_numbers(config_, amended(job::model_section(*shape), config_.model),
                               fmt::format("'{}'", model_.name));
    return fail(ErrorKind::invalid,
                fmt::format("train.init_from: '{}' holds a module of your own; name it as "
                            "model.module here, too",
                            model_.name));
  }

  Result<void> take_tokenizer() {
    if (before_) {
      TESON_TRY(found_.tokenizer_config, data::kept_tokenizer_config(config_));
      const bool is_same = tokenizer_.name.empty()
                               ? !model_.name.empty()
                               : !tokenizer_.revision.empty() &&
                                     tokenizer_.revision == before_->data.tokenizer_revision;
      if (is_same && is_there(kept_tokenizer(config_)))
        return read_tokenizer(kept_tokenizer(config_));
    } else if (!model_.name.empty()) {
      TESON_TRY_VOID(open_model());
      TESON_TRY(const auto own, source_->tokenizer_config());
      found_.tokenizer_config = of_version(own);
    }
    if (!tokenizer_.name.empty()) return take_named_tokenizer();
    if (model_.name.empty()) return {};
    TESON_TRY_VOID(open_model());
    std::string json = source_->tokenizer().value_or("");
    auto tokenizer = found_.tokenizer_config.tokenizer(json, model_.name);
    // transformers rewrites some BPEs into a form that needs no library.
    const bool may_rewrite = !tokenizer || (tokenizer->needs_library() && tokenizer->is_bpe());
    const bool has_only_vocabulary = json.empty() && job::is_built_in(config_) &&
                                     is_there(found_.model / "tokenizer_config.json");
    if (uses_transformers() ? may_rewrite : has_only_vocabulary) {
      const auto converted = weights::convert_tokenizer(config_, found_.model, stop_);
      if (!converted && !tokenizer) return fail(converted.error());
      json = converted.value_or("");
      auto other = found_.tokenizer_config.tokenizer(json, model_.name);
      if (!tokenizer || (other && !other->needs_library())) tokenizer = std::move(other);
    }
    if (!tokenizer && json.empty()) {
      return fail(ErrorKind::invalid,
                  fmt::format("train.init_from: '{}' has no tokenizer that can be read; name the "
                              "one that the model was made with: data.tokenizer",
                              model_.name));
    }
    TESON_TRY(found_.tokenizer, std::move(tokenizer));
    return {};
  }

  data::TokenizerConfig of_version(const data::TokenizerConfig& config) const {
    return config_.data.version.value_or(3) < 3 ? config.without_listed_tokens() : config;
  }

  Result<void> admit_library() const {
    if (!found_.tokenizer || !found_.tokenizer->needs_library()) return {};
    const std::string why = console::printable(found_.tokenizer->why_library());
    if (config_.data.version == 1) {
      return fail(ErrorKind::invalid,
                  fmt::format("data.version = 1 needs a tokenizer that the built-in BPE can follow "
                              "({}); leave the key out",
                              why));
    }
    console::tell(fmt::format(
        "tokenizer: the tokenizers library is used, since the built-in BPE does not fit ({})\n",
        why));
    return {};
  }

  Result<void> take_named_tokenizer() {
    TESON_TRY(fs::path path, locate(tokenizer_));
    if (submits_ && !is_there(path)) return {};
    if (std::error_code code; fs::is_directory(path, code)) path /= data::tokenizer_file;
    if (!before_) {
      TESON_TRY(const auto own, path.filename() == data::tokenizer_file
                                    ? data::TokenizerConfig::load(path.parent_path())
                                    : Result<data::TokenizerConfig>(data::TokenizerConfig()));
      found_.tokenizer_config = of_version(own).or_else(found_.tokenizer_config);
    }
    TESON_TRY_VOID(read_tokenizer(path));
    if (!source_) return {};
    std::string json = source_->tokenizer().value_or("");
    const auto theirs = found_.tokenizer_config.tokenizer(std::move(json), model_.name);
    // The model may have none, or none that we know.
    if (!theirs) return {};
    base_tokens_ = theirs->vocabulary_size();
    return check_same_tokens(config_, *found_.tokenizer, *theirs);
  }

  // Sets model.vocabulary if the tokenizer has tokens that the base model has never seen. Its own
  // special tokens beyond the embedding are left out: Gemma 3 has one for images.
  Result<void> take_new_tokens() {
    const bool is_resizable = job::is_built_in(config_) || uses_transformers();
    if (before_ || !source_ || !found_.tokenizer || !is_resizable) return {};
    const data::Tokenizer& tokenizer = *found_.tokenizer;
    const auto tokens = static_cast<std::int64_t>(tokenizer.vocabulary_size());
    const std::int64_t rows = weights::embedding_rows(*source_).value_or(tokens);
    bool has_new_tokens = tokenizer.vocabulary_size() > base_tokens_;
    for (auto id = static_cast<data::TokenId>(std::min(rows, tokens)); id < tokens; ++id)
      has_new_tokens |= !uses_transformers() || !tokenizer.special(tokenizer.bytes_of(id));
    if (!has_new_tokens) return {};
    auto& vocabulary = config_.model.vocabulary;
    vocabulary = std::max({vocabulary.value_or(0), rows, tokens});
    if (*vocabulary > rows) {
      console::tell(
          fmt::format("model:  the embedding grows from {} to {} tokens; new rows start at the old "
                      "ones' mean\n",
                      rows, *vocabulary));
    }
    if (config_.lora.rank > 0)
      console::tell("model:  for the new tokens, LoRA trains the embedding and the head in full\n");
    return {};
  }

  Result<void> read_tokenizer(const fs::path& path) {
    TESON_TRY(std::string json, read_file(path, tokenizer_bytes_max));
    TESON_TRY(found_.tokenizer, found_.tokenizer_config.tokenizer(std::move(json), path.string()));
    return {};
  }

  Result<void> take_chat_template() {
    std::string& name = config_.data.chat_template;
    if (name.empty()) return {};
    std::string source;
    if (name != "builtin") {
      name = fs::absolute(name).string();
      if (before_ && !is_there(name)) return {};
      auto text = read_file(name, template_bytes_max);
      if (!text) return fail(text.error().in("data.chat_template"));
      source =
          text->substr(text->starts_with(data::byte_order_mark) ? data::byte_order_mark.size() : 0);
      if (source.empty() || valid_utf8_prefix(source) != source.size() || name.ends_with(".json")) {
        return fail(ErrorKind::invalid,
                    fmt::format("data.chat_template: expected a Jinja template in UTF-8 in '{}', "
                                "such as a model's chat_template.jinja",
                                name));
      }
    }
    found_.tokenizer_config = found_.tokenizer_config.with_chat_template(source);
    return {};
  }

  Result<void> take_weights() {
    const bool stays = weights::builds_on_base_model(config_);
    if (model_.name.empty() || (!stays && before_ && has_checkpoint(config_))) return {};
    if (!model_.revision.empty()) {
      TESON_TRY_VOID(open_model());
      console::tell(fmt::format("model:  {} at revision {}\n", model_.name, model_.revision));
      // What transformers would refuse is not worth its download.
      if (uses_transformers() && !before_ && !has_weights(found_.model))
        TESON_TRY_VOID(weights::check_causal_lm(config_, found_.model, stop_));
      TESON_TRY_VOID(locate(model_, /*weights=*/true));
    } else {
      found_.model = model_.name;
    }
    if (stays && before_) return weights::BaseRecord(config_).check(found_.model);
    // Only the weights tell whether a head is really tied.
    if (before_ || (!stays && !job::is_built_in(config_))) return {};
    TESON_TRY(source_, weights::ModelSource::open(found_.model));
    return weights::check_finite(*source_, stop_).map_error([](const Error& error) {
      return error.in("train.init_from");
    });
  }

  job::Config& config_;
  const std::stop_token stop_;
  const bool submits_;
  const Reference model_{"train.init_from", config_.train.init_from, config_.train.init_revision};
  const Reference tokenizer_{"data.tokenizer", config_.data.tokenizer,
                             config_.data.tokenizer_revision};
  std::optional<job::Config> before_;  // of a run that has begun
  std::unique_ptr<weights::ModelSource> source_;
  std::size_t base_tokens_ = SIZE_MAX;  // of the model's own tokenizer, if the job names another
  Pretrained found_;
};

}  // namespace

Result<Pretrained> find_pretrained(job::Config& config, Needs needs, bool start_anew,
                                   const std::stop_token& stop, bool submits) {
  return Finder(config, start_anew, stop, submits).find(needs);
}

Result<void> keep_pretrained(const job::Config& config, const Pretrained& pretrained,
                             const std::stop_token& stop) {
  std::error_code code;
  const fs::path settings = job::run_dir(config) / data::tokenizer_config_file;
  if (pretrained.tokenizer_config.empty()) {
    fs::remove(settings, code);  // of an attempt that was refused before its first step
  } else {
    TESON_TRY_VOID(write_file_atomic(settings, pretrained.tokenizer_config.json()));
  }
  const bool may_vanish = config.data.tokenizer.empty() || !config.data.tokenizer_revision.empty();
  if (const auto& tokenizer = pretrained.tokenizer;
      tokenizer && may_vanish && read_file(kept_tokenizer(config)) != tokenizer->json())
    TESON_TRY_VOID(write_file_atomic(kept_tokenizer(config), tokenizer->json()));
  // The built-in model needs the record only to be exported as the class that it came from.
  const bool is_new_built_in = job::is_built_in(config) && !pretrained.model.empty() &&
                               has_weights(pretrained.model) &&
                               !job::has_begun({job::run_dir(config)});
  if (weights::builds_on_base_model(config) || is_new_built_in)
    TESON_TRY_VOID(weights::BaseRecord(config).write(pretrained.model, stop));
  if (config.train.init_revision.empty() || pretrained.model.empty()) return {};
  const fs::path link = job::base_model_dir(config);
  fs::remove_all(link, code);
  if (!code) fs::create_directory_symlink(pretrained.model, link, code);
  if (code) return fail_errno(fmt::format("link '{}'", link.string()), code.value());
  return {};
}

}  // namespace teson::cluster
