#include "teson/weights/exported_model.h"

#include <cstdlib>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/weights/safetensors.h"

namespace teson::weights {
namespace {

constexpr int exported_format = 1;
constexpr std::int64_t exported_elements_max = std::int64_t{1} << 40;
constexpr int argument_depth_max = 2;

void check_exported_format(JsonFields& fields) {
  if (fields.whole<int>("format") != exported_format) fields.wrong("format", "1");
}

job::Parameter parse_exported_parameter(JsonFields& fields) {
  job::Parameter parameter{
      .name = fields.text("name"), .shape = fields.numbers("shape"), .elements = 1};
  const auto kind = job::parameter_kind(fields.text("kind"));
  if (!kind) fields.wrong("kind", "trained, frozen or averaged");
  for (const std::int64_t size : parameter.shape) {
    if (size < 1 || size > exported_elements_max / parameter.elements) {
      fields.wrong("shape", "sizes of at least 1, and at most 2^40 elements");
      return parameter;
    }
    parameter.elements *= size;
  }
  parameter = {parameter.name, parameter.shape, kind.value_or(parameter.kind)};
  if (!fields.is_set("experts_per_token")) return parameter;
  parameter.experts_per_token = fields.whole<std::int64_t>("experts_per_token");
  if (parameter.shape.size() < 2 || parameter.experts_per_token < 1 ||
      parameter.experts_per_token > parameter.shape.front())
    fields.wrong("experts_per_token", "from 1 to the first of several sizes");
  return parameter;
}

// `calls`: how many stand before this argument's.
// NOLINTNEXTLINE(misc-no-recursion): argument_depth_max bounds it
Result<ExportedArgument> parse_exported_argument(const nlohmann::json& json, std::size_t calls,
                                                 int depth) {
  using enum ExportedArgument::Kind;
  if (json.is_null()) return ExportedArgument{};
  if (json.is_boolean())
    return ExportedArgument{.kind = boolean, .whole = json.get<bool>() ? 1 : 0};
  if (json.is_number_integer())
    return ExportedArgument{.kind = whole, .whole = json.get<std::int64_t>()};
  if (json.is_number()) return ExportedArgument{.kind = real, .real = json.get<double>()};
  if (json.is_string()) return ExportedArgument{.kind = text, .text = json.get<std::string>()};
  if (json.is_array()) {
    if (depth == argument_depth_max) return fail(ErrorKind::invalid, "lists nest too deeply");
    ExportedArgument all{.kind = list};
    for (const nlohmann::json& element : json) {
      TESON_TRY(auto one, parse_exported_argument(element, calls, depth + 1));
      all.list.push_back(std::move(one));
    }
    return all;
  }
  JsonFields fields(json);
  ExportedArgument found;
  if (fields.is_set("float")) {
    found = {.kind = real, .real = std::strtod(fields.text("float").c_str(), nullptr)};
  } else {
    found = {.kind = value, .whole = fields.whole<std::int64_t>("value")};
    if (std::cmp_greater_equal(found.whole, calls)) fields.wrong("value", "an earlier call");
  }
  TESON_TRY_VOID(fields.check());
  return found;
}

Result<std::vector<ExportedCall>> parse_exported_calls(JsonFields& program, const char* name) {
  std::vector<ExportedCall> calls;
  for (const nlohmann::json& json : program.list(name)) {
    const std::string where = fmt::format("{}[{}].", name, calls.size());
    JsonFields fields(json, program, where);
    ExportedCall call{.op = fields.text("op"), .no_grad = fields.flag("no_grad")};
    for (const auto& [key, given] : fields.object("args").items()) {
      auto argument = parse_exported_argument(given, calls.size(), 0);
      if (!argument) return fail(argument.error().in(where + key));
      argument->name = key;
      call.arguments.push_back(std::move(*argument));
    }
    calls.push_back(std::move(call));
  }
  if (calls.empty()) program.wrong(name, "at least one call");
  return calls;
}

}  // namespace

Result<ExportedModel> parse_exported_model(std::string_view text) {
  TESON_TRY(const nlohmann::json json, parse_json(text));
  JsonFields fields(json);
  check_exported_format(fields);
  ExportedModel model{
      .route = fields.text("route") == "compiler" ? job::Route::compiler : job::Route::hooks,
      .reason = fields.text("reason"),
      .bf16_weights = fields.flag("bf16_weights"),
      .packed = fields.flag("packed"),
      .recomputes = fields.flag("recomputes"),
      .forward_flops = fields.optional_real("forward_flops").value_or(0),
      .backward_flops = fields.optional_real("backward_flops").value_or(0)};
  for (const nlohmann::json& one : fields.list("parameters", tensors_max)) {
    JsonFields parameter(one, fields, fmt::format("parameters[{}].", model.parameters.size()));
    model.parameters.push_back(parse_exported_parameter(parameter));
    model.base_tensors.push_back(parameter.optional_text("base"));
  }
  if (fields.is_set("batch_size")) model.batch_size = fields.whole<std::int64_t>("batch_size");
  plan::TensorPlan& plan = model.tensor_plan;
  for (const auto& [name, patterns] :
       {std::pair("column_parallel", &plan.column_parallel),
        std::pair("row_parallel", &plan.row_parallel),
        std::pair("vocabulary_parallel", &plan.vocabulary_parallel)}) {
    if (!fields.is_set(name)) continue;
    for (const nlohmann::json& pattern : fields.list(name, tensors_max)) {
      if (!pattern.is_string()) fields.wrong(name, "patterns of names");
      patterns->push_back(pattern.is_string() ? pattern.get<std::string>() : "");
    }
  }
  TESON_TRY_VOID(fields.check());
  return model;
}

Result<ExportedProgram> parse_exported_program(std::string_view text) {
  TESON_TRY(const nlohmann::json json, parse_json(text));
  JsonFields fields(json);
  check_exported_format(fields);
  ExportedProgram program{.batch = fields.text("batch"),
                          .batch_bytes = fields.whole<std::int64_t>("batch_bytes")};
  TESON_TRY(program.loss, parse_exported_calls(fields, "loss"));
  TESON_TRY(program.count, parse_exported_calls(fields, "count"));
  TESON_TRY_VOID(fields.check());
  return program;
}

Result<ExportedModel> read_exported_model(const std::filesystem::path& folder) {
  const std::filesystem::path path = folder / "model.json";
  TESON_TRY(const std::string text, read_file(path));
  return parse_exported_model(text).map_error(
      [&](const Error& error) { return error.in(fmt::format("'{}'", path.string())); });
}

}  // namespace teson::weights
