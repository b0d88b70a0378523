#include <algorithm>
#include <utility>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/utf8.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/resolve/hub.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/data/job_data.h"
#include "teson/data/prepared_files.h"
#include "teson/data/text_reader.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/job/model_kind.h"
#include "teson/weights/base_weights.h"
#include "teson/weights/transformers_model.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t template_bytes_max = 1 << 20;
constexpr std::size_t tokenizer_bytes_max = 256 << 20;

// A second copy, from which a damaged corpus can be prepared again.
fs::path kept_tokenizer(const job::Config& config) {
  return job::prepared_dir(config) / "first_tokenizer.json";
}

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
                "data.tokenizer is another one than that of train.init_from: token {} "
                "is '{}' in '{}' and '{}' in '{}'. Leave data.tokenizer out: the "
                "model brings its own",
                id, console::printable(here), config.data.tokenizer, console::printable(there),
                config.train.init_from);
  }
  return {};
}

Result<void> read_tokenizer(Pretrained& found, const fs::path& path) {
  TESON_TRY(std::string json, read_file(path, tokenizer_bytes_max));
  TESON_TRY(found.tokenizer, found.tokenizer_config.tokenizer(std::move(json), path.string()));
  return {};
}

// `base_tokens` becomes the size of the base model's own tokenizer, if it has one.
Result<void> take_named_tokenizer(Draft& draft, std::size_t& base_tokens) {
  job::Config& config = draft.config;
  Pretrained& found = draft.pretrained;
  TESON_TRY(fs::path path, tokenizer_reference(config).locate(config.model.python, draft.stop));
  // A host that only submits the job may lack the file.
  if (hosts::submits_to(draft.hosts) && !file_exists(path)) return {};
  if (std::error_code code; fs::is_directory(path, code)) path /= data::tokenizer_file;
  if (!draft.record) {
    TESON_TRY(const auto own, path.filename() == data::tokenizer_file
                                  ? data::TokenizerConfig::load(path.parent_path())
                                  : Result<data::TokenizerConfig>(data::TokenizerConfig()));
    found.tokenizer_config = own.or_else(found.tokenizer_config);
  }
  TESON_TRY_VOID(read_tokenizer(found, path));
  if (!draft.base_model) return {};
  std::string json = draft.base_model->tokenizer().value_or("");
  const auto theirs = found.tokenizer_config.tokenizer(std::move(json), config.train.init_from);
  // The model may have none, or none that we know.
  if (!theirs) return {};
  base_tokens = theirs->vocabulary_size();
  return check_same_tokens(config, *found.tokenizer, *theirs);
}

Result<void> take_tokenizer(Draft& draft, std::size_t& base_tokens) {
  const job::Config& config = draft.config;
  Pretrained& found = draft.pretrained;
  if (draft.record) {
    TESON_TRY(found.tokenizer_config, data::kept_tokenizer_config(config));
    if (begins_stage(draft))
      return read_tokenizer(found,
                            job::prepared_dir(draft.branch->origin()) / data::tokenizer_file);
    const bool is_same =
        config.data.tokenizer.empty()
            ? !config.train.init_from.empty() || !draft.record->data.drawn.empty()
            : !config.data.tokenizer_revision.empty() &&
                  config.data.tokenizer_revision == draft.record->data.tokenizer_revision;
    if (is_same && file_exists(kept_tokenizer(config)))
      return read_tokenizer(found, kept_tokenizer(config));
  } else if (!config.train.init_from.empty()) {
    TESON_TRY_VOID(open_base_model(draft));
    TESON_TRY(found.tokenizer_config, draft.base_model->tokenizer_config());
  }
  if (!config.data.tokenizer.empty()) return take_named_tokenizer(draft, base_tokens);
  if (config.train.init_from.empty()) return {};
  TESON_TRY_VOID(open_base_model(draft));
  std::string json = draft.base_model->tokenizer().value_or("");
  auto tokenizer = found.tokenizer_config.tokenizer(json, config.train.init_from);
  // transformers rewrites some BPEs into a form that needs no library.
  const bool may_rewrite = !tokenizer || (tokenizer->needs_library() && tokenizer->is_bpe());
  const bool has_only_vocabulary = json.empty() && job::is_built_in(config) &&
                                   file_exists(found.model / "tokenizer_config.json");
  if (uses_transformers(config) ? may_rewrite : has_only_vocabulary) {
    const auto converted = weights::convert_tokenizer(config, found.model, draft.stop);
    if (!converted && !tokenizer) return fail(converted.error());
    json = converted.value_or("");
    auto other = found.tokenizer_config.tokenizer(json, config.train.init_from);
    if (!tokenizer || (other && !other->needs_library())) tokenizer = std::move(other);
  }
  if (!tokenizer && json.empty()) {
    return fail(ErrorKind::invalid,
                "train.init_from: '{}' has no tokenizer that can be read; name the "
                "one that the model was made with: data.tokenizer",
                config.train.init_from);
  }
  TESON_TRY(found.tokenizer, std::move(tokenizer));
  return {};
}

void tell_of_library(const Pretrained& found) {
  if (!found.tokenizer || !found.tokenizer->needs_library()) return;
  console::tell(
      "tokenizer: the tokenizers library is used, since the built-in BPE does not fit ({})\n",
      console::printable(found.tokenizer->why_library()));
}

// Sets model.vocabulary if the tokenizer has tokens that the base model has never seen. Its own
// special tokens beyond the embedding are left out: Gemma 3 has one for images.
Result<void> take_new_tokens(Draft& draft, std::size_t base_tokens) {
  job::Config& config = draft.config;
  const bool is_resizable = job::is_built_in(config) || uses_transformers(config);
  if (draft.record || !draft.base_model || !draft.pretrained.tokenizer || !is_resizable) return {};
  const data::Tokenizer& tokenizer = *draft.pretrained.tokenizer;
  const auto tokens = static_cast<std::int64_t>(tokenizer.vocabulary_size());
  const std::int64_t rows = weights::embedding_rows(*draft.base_model).value_or(tokens);
  bool has_new_tokens = tokenizer.vocabulary_size() > base_tokens;
  for (auto id = static_cast<data::TokenId>(std::min(rows, tokens)); id < tokens; ++id)
    has_new_tokens |= !uses_transformers(config) || !tokenizer.special(tokenizer.bytes_of(id));
  if (!has_new_tokens) return {};
  auto& vocabulary = config.model.vocabulary;
  vocabulary = std::max({vocabulary.value_or(0), rows, tokens});
  if (*vocabulary > rows) {
    console::tell(
        "model:  the embedding grows from {} to {} tokens; new rows start at the old "
        "ones' mean\n",
        rows, *vocabulary);
  }
  if (config.lora.rank > 0)
    console::tell("model:  for the new tokens, LoRA trains the embedding and the head in full\n");
  return {};
}

Result<void> take_chat_template(Draft& draft) {
  std::string& name = draft.config.data.chat_template;
  if (name.empty()) return {};
  std::string source;
  if (name != "builtin") {
    name = fs::absolute(name).string();
    if (draft.record && !file_exists(name)) return {};
    auto text = read_file(name, template_bytes_max);
    if (!text) return fail(text.error().in("data.chat_template"));
    source =
        text->substr(text->starts_with(data::byte_order_mark) ? data::byte_order_mark.size() : 0);
    if (source.empty() || valid_utf8_prefix(source) != source.size() || name.ends_with(".json")) {
      return fail(ErrorKind::invalid,
                  "data.chat_template: expected a Jinja template in UTF-8 in '{}', "
                  "such as a model's chat_template.jinja",
                  name);
    }
  }
  draft.pretrained.tokenizer_config = draft.pretrained.tokenizer_config.with_chat_template(source);
  return {};
}

}  // namespace

Result<void> find_tokenizer(Draft& draft) {
  std::size_t base_tokens = SIZE_MAX;
  TESON_TRY_VOID(take_tokenizer(draft, base_tokens));
  tell_of_library(draft.pretrained);
  TESON_TRY_VOID(take_new_tokens(draft, base_tokens));
  return take_chat_template(draft);
}

Result<void> keep_tokenizer(const job::Config& config, const Pretrained& pretrained) {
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
  return {};
}

}  // namespace teson::controller
