#include "teson/controller/replay/explanation.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <map>
#include <system_error>
#include <tuple>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/base/append.h"
#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/replay/compare_runs.h"
#include "teson/hosts/programs.h"
#include "teson/job/replay_order.h"

namespace teson::controller {
namespace {

using Json = nlohmann::ordered_json;

constexpr std::size_t excerpt_columns = 200, documents_shown = 2;

// A number that is not finite is null, and counts as the largest.
double magnitude(const Json& number) {
  return number.is_number() ? number.get<double>() : HUGE_VAL;
}

Result<Json> merged_findings(const std::filesystem::path& folder) {
  Json all = {
      {"lanes", Json::object()}, {"parameters", Json::object()}, {"samples", Json::object()}};
  std::error_code code;
  for (const auto& file : std::filesystem::directory_iterator(folder, code)) {
    if (file.path().extension() != ".json") continue;
    TESON_TRY(const auto some, read_file(file.path()).and_then(parse_json));
    all.update(some, /*merge_objects=*/true);
  }
  return all;
}

// The values that have this field, highest first. Ties are in the order of the batch.
Json highest(const Json& findings, const char* field) {
  Json::array_t found;
  std::ranges::copy_if(findings, std::back_inserter(found),
                       [&](const Json& each) { return each.contains(field); });
  std::ranges::stable_sort(found, {}, [&](const Json& each) {
    return std::tuple(-magnitude(each[field]), each.value("lane", 0), each.value("microbatch", 0),
                      each.value("row", 0), each.value("module", ""));
  });
  found.resize(std::min(found.size(), job::findings_shown));
  return found;
}

Json largest_modules(const Json& parameters) {
  // std::hypot would tie the wheel to glibc 2.35, which RHEL 9 lacks.
  std::map<std::string, double> squares;
  for (const auto& [name, norm] : parameters.items())
    squares[name.substr(0, name.rfind('.'))] += magnitude(norm) * magnitude(norm);
  Json modules = Json::array();
  for (const auto& [name, square] : squares)
    modules.push_back({{"module", name}, {"gradient_norm", finite_or_null(std::sqrt(square))}});
  return highest(modules, "gradient_norm");
}

// The document that adds most to a sample's loss comes first.
Json worst_samples(const Json& findings) {
  Json samples = highest(findings, "loss");
  for (Json& sample : samples) {
    if (!sample.contains("documents")) continue;
    std::ranges::stable_sort(
        sample["documents"].get_ref<Json::array_t&>(), std::greater(), [](const Json& each) {
          return each.contains("loss") ? magnitude(each["loss"]) * magnitude(each["targets"]) : 0;
        });
  }
  return samples;
}

// A script's split microbatch has no gradient norm, since no worker has its whole gradient.
std::string figure(const Json& of, const char* field) {
  if (!of.contains(field)) return "-";
  if (of[field].is_number()) return fmt::format("{:#.5g}", of[field].get<double>());
  return of.value("targets", 1) == 0 ? "-" : "not finite";
}

// As in "lane 2, row 0", for those of the fields that are there.
std::string place_text(const Json& of, std::initializer_list<const char*> fields) {
  std::vector<std::string> parts;
  for (const char* field : fields)
    if (of.contains(field)) parts.push_back(fmt::format("{} {}", field, of[field].dump()));
  return fmt::format("{}", fmt::join(parts, ", "));
}

std::string quotation(const Json& of) {
  if (!of.contains("text")) return "";
  const std::string text = console::printable(of["text"].get<std::string>());
  return fmt::format("      | {}\n", console::truncate_to_width(text, excerpt_columns));
}

std::string sample_lines(const Json& sample) {
  std::string text = fmt::format("  loss {}: {}\n", figure(sample, "loss"),
                                 place_text(sample, {"lane", "microbatch", "row", "item"}));
  if (sample.contains("index"))
    text += fmt::format("    data set {}\n", place_text(sample, {"index"}));
  for (std::size_t shown = 0; const Json& document : sample.value("documents", Json::array())) {
    if (document.contains("loss") && ++shown > documents_shown)
      return text + fmt::format("    and {} more\n", sample["documents"].size() - documents_shown);
    text +=
        document.contains("file")
            ? fmt::format("    '{}' {}", console::printable(document["file"].get<std::string>()),
                          place_text(document, {"line", "row", "record"}))
            : "    source unknown, as the corpus was prepared without train.origins";
    if (document.contains("loss"))
      text += fmt::format(": loss {} on {} tokens", figure(document, "loss"),
                          document["targets"].dump());
    text += "\n" + quotation(document);
  }
  return text + quotation(sample);
}

std::string explanation_text(const Json& step) {
  std::string text = fmt::format("step {}: loss {}, gradient norm {}\n", step["step"].dump(),
                                 figure(step, "loss"), figure(step, "gradient_norm"));
  if (step["same_bits"] == true) text += "Every replayed step has the recorded bits.\n";
  std::vector<std::vector<std::string>> lanes{{"", "loss", "gradient norm"}};
  for (const Json& lane : step["lanes"])
    lanes.push_back(
        {place_text(lane, {"lane", "item"}), figure(lane, "loss"), figure(lane, "gradient_norm")});
  std::vector<std::vector<std::string>> modules{{"modules with the largest gradients", "norm"}};
  for (const Json& module : step["modules"])
    modules.push_back({"  " + console::printable(module["module"].get<std::string>()),
                       figure(module, "gradient_norm")});
  text += fmt::format("\n{}\n{}\nsamples with the highest loss\n", console::format_table(lanes, 1),
                      console::format_table(modules, 1));
  for (const Json& sample : step["samples"])
    text += sample_lines(sample);
  if (step["command"].is_null()) return text;
  const char* const how = step["checkpoint"] == 0
                              ? "No checkpoint is earlier. To start anew and skip this batch"
                              : "To rewind and skip this batch";
  return text + fmt::format("\n{}, stop the run and give:\n  {}\n", how,
                            console::printable(step["command"].get<std::string>()));
}

}  // namespace

std::string skipping_command(const RecordedRun& run, std::int64_t checkpoint, std::int64_t batch) {
  std::vector<std::string> skipped = run.config.data.skip_batches;
  const auto later = std::ranges::find_if(
      skipped, [&](const std::string& entry) { return std::stoll(entry) > batch; });
  skipped.insert(later, std::to_string(batch));
  const std::string dir = run.paths.dir.string();
  const job::RunPaths paths{dir.starts_with('-') ? "./" + dir : dir};
  std::vector<std::string> words{"teson", "train", paths.config(), "--run-dir", paths.dir};
  if (checkpoint == 0) {
    words.emplace_back("--start-anew");
  } else {
    append(words, {"--rewind", std::to_string(checkpoint)});
  }
  append(words, {"--set", fmt::format("data.skip_batches=[\"{}\"]", fmt::join(skipped, "\",\""))});
  return hosts::shell_command(words);
}

Result<Explanation> explain_replay(const RecordedRun& run, const RecordedRun& replay) {
  TESON_TRY(const Comparison comparison, compare_runs(run, replay));
  TESON_TRY(const Json findings, merged_findings(replay.paths.dir / job::findings_folder));
  const job::StepRecord& record = replay.steps.back();
  const std::int64_t checkpoint = replay.steps.front().step - 1;
  Json::array_t lanes(findings["lanes"].begin(), findings["lanes"].end());
  std::ranges::sort(lanes, {},
                    [](const Json& each) { return each.value("item", each["lane"].get<int>()); });
  Json step = {{"step", record.step},
               {"batch", batch_of(record)},
               {"loss", finite_or_null(record.loss)},
               {"gradient_norm", finite_or_null(record.gradient_norm)},
               {"checkpoint", checkpoint},
               {"same_bits", !comparison.differs_at},
               {"lanes", lanes},
               {"modules", largest_modules(findings["parameters"])},
               {"samples", worst_samples(findings["samples"])},
               {"command", nullptr}};
  if (!job::is_script(run.config))
    step["command"] = skipping_command(run, checkpoint, batch_of(record));
  Explanation explanation{.json = dump_json(step), .text = explanation_text(step)};
  if (comparison.differs_at) {
    explanation.difference = fmt::format(
        "this replay does not give the run's bits, so its figures may differ from the run's. "
        "Replay with the build, code, settings and kind of machine that trained it. The first "
        "difference is at step {} (run vs replay):\n{}",
        *comparison.differs_at, comparison.details.substr(0, comparison.details.size() - 1));
  }
  return explanation;
}

}  // namespace teson::controller
