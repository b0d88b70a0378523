#include "apps/worker/generate.h"

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <functional>
#include <iterator>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/worker/exit_status.h"
#include "teson/base/contains.h"
#include "teson/base/error.h"
#include "teson/console/terminal_text.h"
#include "teson/data/bpe.h"
#include "teson/data/chatml.h"
#include "teson/data/library_tokenizer.h"
#include "teson/data/marked_text.h"
#include "teson/data/python_helper.h"
#include "teson/model/generation.h"
#include "teson/model/language_model.h"
#include "teson/weights/base_model.h"
#include "teson/weights/model_source.h"
#include "teson/weights/transformers_model.h"

namespace teson::apps {
namespace {

Result<std::unique_ptr<model::LanguageModel>> load_model(const weights::ModelSource& source,
                                                         std::int64_t positions) {
  job::ModelShape shape = *source.shape();
  shape.context_length = std::min(shape.context_length, positions);  // for the RoPE tables
  TESON_TRY(auto model, model::LanguageModel::create(shape, {.has_values = false}));
  weights::ParametersByName stored(source);
  for (const model::NamedParameter& parameter : model->parameters()) {
    const auto count = static_cast<std::size_t>(parameter.tensor.numel());
    TESON_TRY_VOID(stored.read(parameter.name, parameter.tensor.sizes(),
                               {parameter.tensor.mutable_data_ptr<float>(), count}));
  }
  TESON_TRY_VOID(stored.finish());
  return model;
}

Result<void> continue_prompt(const weights::ModelSource& source,
                             const std::vector<std::int64_t>& prompt,
                             const model::GenerationOptions& options,
                             const std::function<bool(std::int64_t)>& on_token) {
  if (!source.shape()) {
    const nlohmann::json request = {{"prompt", prompt},
                                    {"tokens", options.tokens_max},
                                    {"temperature", options.sampling.temperature},
                                    {"top_p", options.sampling.top_p},
                                    {"top_k", options.sampling.top_k},
                                    {"seed", options.seed}};
    return weights::generate_in_python(source, request, on_token);
  }
  TESON_TRY(const auto model, load_model(source, std::ssize(prompt) + options.tokens_max));
  if (std::ssize(prompt) > model->shape().context_length) {
    fmt::print(stderr,
               "teson: the prompt has {} tokens, and the model sees at most {} at once: only the "
               "end of it counts\n",
               prompt.size(), model->shape().context_length);
  }
  TESON_TRY_VOID(model::generate(*model, prompt, options, on_token));
  return {};
}

// A run without a corpus has the tokenizer of its base model, if any.
Result<std::unique_ptr<weights::ModelSource>> open_base_tokenizer(
    const weights::ModelSource& source) {
  const job::Config* writer = source.writer();
  if (writer == nullptr || job::has_corpus(*writer)) return nullptr;
  if (const auto record = weights::BaseRecord::find(*writer, source.folder()))
    return weights::ModelSource::open_without_weights(record->folder());
  return fail(ErrorKind::invalid,
              fmt::format("'{}' holds a module of your own without a tokenizer; load its weights "
                          "in Python (teson.load)",
                          source.folder().string()));
}

using Tokens = std::vector<data::TokenId>;

// A document that begins with `text`.
Result<Tokens> beginning(const data::Tokenizer& tokenizer, const data::TokenizerConfig& config,
                         const std::string& text, data::Encoder& encoder) {
  Tokens ids;
  TESON_TRY_VOID(encoder.encode(text, ids));
  // A model without a configuration has seen only an end-of-text token before each text.
  const auto begin = config.empty() ? tokenizer.end_of_text() : tokenizer.begin_of_text();
  if (begin || ids.empty()) ids.insert(ids.begin(), begin.value_or(tokenizer.end_of_text()));
  return ids;
}

// A conversation in which the answer to `text` comes next.
Result<Tokens> question(const data::Tokenizer& tokenizer, const data::TokenizerConfig& config,
                        const std::string& text, data::Encoder& encoder) {
  if (!config.has_chat_template() && !config.empty())
    fmt::print(
        stderr,
        "teson: the model has no chat template, so ChatML is tried; --prompt continues a text\n");
  const auto format =
      config.has_chat_template() ? config : config.with_chat_template(data::chatml_template);
  const nlohmann::json request = {{"command", "prompt"},
                                  {"chat_format", format.chat_format(tokenizer, data::today())}};
  TESON_TRY(const std::string marked, data::PythonHelper("").fetch(request, text));
  Tokens ids;
  TESON_TRY_VOID(data::encode_marked_text(marked, tokenizer, encoder, ids));
  for (data::TokenId& id : ids)
    id &= ~data::masked_bit;
  return ids;
}

// Shows a text as it comes, up to where `end` is spelled in it, if that is not empty.
class Output {
 public:
  explicit Output(std::string_view end) : end_(end) {}

  // False once no more is wanted: its end has come, or nobody reads it any longer.
  bool add(std::string_view bytes) {
    next_ += bytes;
    std::size_t waiting = std::min(next_.size(), end_.size());  // which may be the end's beginning
    while (!next_.ends_with(end_.substr(0, waiting)))
      --waiting;
    const bool has_ended = waiting > 0 && waiting == end_.size();
    show(next_.size() - waiting);
    if (has_ended) next_.clear();
    return std::fflush(stdout) == 0 && !has_ended;
  }
  void finish() {
    show(next_.size());
    fmt::print("{}\n", shown_.finish());
  }

 private:
  void show(std::size_t bytes) {
    fmt::print("{}", shown_.add(std::string_view(next_).substr(0, bytes)));
    next_.erase(0, bytes);
  }

  std::string_view end_;
  std::string next_;
  console::ShownText shown_;  // a token may be a part of a character
};

// Gives the text that each token adds. For the library, that depends on the tokens before it.
class Decoder {
 public:
  Decoder(const data::Tokenizer& tokenizer, data::LibraryTokenizer* library, Tokens prompt)
      : tokenizer_(tokenizer), library_(library), ids_(std::move(prompt)) {}

  Result<std::string> add(data::TokenId id) {
    // The embedding may have more rows than the tokenizer has tokens.
    if (id >= tokenizer_.vocabulary_size()) return std::string();
    if (library_ == nullptr) return std::string(tokenizer_.bytes_of(id));
    if (text_.empty()) {
      TESON_TRY(text_, library_->decode(ids_));
      given_ = text_.size();
    }
    ids_.push_back(id);
    TESON_TRY(text_, library_->decode(ids_));
    return text_.ends_with("\uFFFD") ? std::string() : rest();  // a character may be incomplete
  }
  std::string rest() {
    return text_.substr(std::min(std::exchange(given_, text_.size()), text_.size()));
  }

 private:
  const data::Tokenizer& tokenizer_;
  data::LibraryTokenizer* library_;
  Tokens ids_;
  std::string text_;
  std::size_t given_ = 0;
};

Result<void> generate(const std::vector<std::string>& arguments) {
  const std::string& name = arguments[0];
  TESON_TRY(const auto source, weights::ModelSource::open(name, arguments[8]));
  TESON_TRY(const auto base, open_base_tokenizer(*source));
  const weights::ModelSource& with_tokenizer = base ? *base : *source;
  TESON_TRY(std::string json, with_tokenizer.tokenizer());
  if (json.empty()) return fail(ErrorKind::invalid, fmt::format("'{}' has no tokenizer", name));
  TESON_TRY(const auto config, with_tokenizer.tokenizer_config());
  TESON_TRY(const auto tokenizer, config.tokenizer(std::move(json), name));
  const bool is_chat = arguments[7] == "chat";
  data::Encoder encoder(tokenizer, weights::python_of(*source));
  TESON_TRY(const Tokens ids,
            (is_chat ? question : beginning)(tokenizer, config, arguments[1], encoder));
  const std::vector<std::int64_t> prompt(ids.begin(), ids.end());
  model::GenerationOptions options;
  options.tokens_max = std::stoll(arguments[2]);
  options.sampling.temperature = std::stod(arguments[3]);
  options.sampling.top_p = std::stod(arguments[4]);
  options.sampling.top_k = std::stoll(arguments[5]);
  options.seed = std::stoull(arguments[6]);
  Tokens stops = config.stop_tokens(tokenizer);
  stops.push_back(tokenizer.end_of_text());
  // ChatML's end of an answer is recognised by its text, since it need not be one token.
  Output output(is_chat && !config.has_chat_template() ? data::turn_names[1] : "");
  // The prompt is shown with the first token, so that a model that fails to load prints nothing.
  std::string_view unshown = is_chat ? std::string_view() : arguments[1];
  Decoder decoder(tokenizer, encoder.library(), is_chat ? Tokens() : ids);
  Result<std::string> text;
  TESON_TRY_VOID(continue_prompt(*source, prompt, options, [&](std::int64_t token) {
    output.add(std::exchange(unshown, {}));
    const auto id = static_cast<data::TokenId>(token);
    if (contains(stops, id)) return false;
    text = decoder.add(id);
    return text && output.add(*text);
  }));
  output.add(decoder.rest());
  output.finish();
  return text.map([](const std::string&) {});
}

}  // namespace

int run_generate(const std::vector<std::string>& arguments) {
  if (arguments.size() != 9) {
    fmt::print(stderr, "teson-worker generate is started by `teson generate`.\n");
    return 2;
  }
  return exit_status(generate(arguments));
}

}  // namespace teson::apps
