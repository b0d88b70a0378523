#include "teson/reliability/internal/date.h"

#include <algorithm>
#include <cctype>
#include <chrono>
#include <ctime>
#include <utility>
#include <vector>

#include "teson/base/parse_number.h"

namespace teson::reliability {
namespace {

constexpr std::string_view digits = "0123456789", letters = "abcdefghijklmnopqrstuvwxyz";
constexpr std::size_t date_bytes_max = 80;

std::string_view take_all(std::string_view& text, std::string_view characters) {
  const std::string_view taken = text.substr(0, text.find_first_not_of(characters));
  text.remove_prefix(taken.size());
  return taken;
}

bool take(std::string_view& text, std::string_view prefix) {
  if (!text.starts_with(prefix)) return false;
  text.remove_prefix(prefix.size());
  return true;
}

// Takes "10:30:15.250 pm +01:00", of which only the hour and the minute are required.
std::optional<Date> take_time_of_day(std::string_view& text) {
  auto hour = parse_number<int>(take_all(text, digits));
  take(text, ":");
  const auto minute = parse_number<int>(take_all(text, digits));
  const auto second = take(text, ":") ? parse_number<int>(take_all(text, digits)) : 0;
  if (!hour || !minute || !second || *hour > 23 || *minute > 59 || *second > 61)
    return std::nullopt;
  if (take(text, ".") || take(text, ",")) take_all(text, digits);
  take_all(text, " ");
  const bool afternoon = take(text, "pm") || take(text, "p.m.");
  if (afternoon || take(text, "am") || take(text, "a.m.")) {
    if (*hour > 12) return std::nullopt;
    hour = *hour % 12 + (afternoon ? 12 : 0);
    take_all(text, " ");
  }
  std::string zone(take_all(text, letters));
  if (zone.size() > 4) return std::nullopt;
  if (text.find_first_of("+-") == 0) {
    zone = take_all(text, "+-:0123456789");
    if (take(text, " ") && take_all(text, letters).size() > 4) return std::nullopt;
  }
  return Date{3600.0 * *hour + 60 * *minute + *second, true, zone};
}

std::optional<std::tm> parse_name(const std::string& word, const char* format) {
  std::tm parts{};
  const char* rest = ::strptime(word.c_str(), format, &parts);
  return rest != nullptr && *rest == 0 ? std::optional(parts) : std::nullopt;
}

std::optional<double> midnight_of(const std::string& year, const std::string& month,
                                  const std::string& day) {
  if ((year.size() != 2 && year.size() != 4) || month.size() > 2 || day.size() > 2)
    return std::nullopt;
  const auto date = std::chrono::year(std::stoi(year) + (year.size() == 2 ? 2000 : 0)) /
                    std::stoi(month) / std::stoi(day);
  if (!date.ok()) return std::nullopt;
  return 86400.0 * static_cast<double>(std::chrono::sys_days(date).time_since_epoch().count());
}

std::optional<double> parse_day(std::string_view text, TimeFormat order) {
  std::vector<std::string> numbers;
  std::string month;
  for (; !text.empty(); take_all(text, " -/.,")) {
    if (const auto number = take_all(text, digits); !number.empty()) {
      numbers.emplace_back(number);
      for (const auto* suffix : {"st", "nd", "rd", "th", "t"})
        take(text, suffix);
      continue;
    }
    const std::string word(take_all(text, letters));
    if (const auto name = parse_name(word == "sept" ? "sep" : word, "%b"); name && month.empty()) {
      month = std::to_string(name->tm_mon + 1);
    } else if (word != "at" && !parse_name(word, "%a")) {
      return std::nullopt;
    }
  }
  if (numbers.size() != (month.empty() ? 3U : 2U)) return std::nullopt;
  if (!month.empty()) {
    numbers.insert(numbers.begin() + 1, month);
    order = TimeFormat::dmy;
  }
  if (numbers[0].size() == 4 || order == TimeFormat::ymd)
    return midnight_of(numbers[0], numbers[1], numbers[2]);
  if (order == TimeFormat::mdy) std::swap(numbers[0], numbers[1]);
  return midnight_of(numbers[2], numbers[1], numbers[0]);
}

}  // namespace

std::optional<Date> parse_date(std::string_view text, TimeFormat order) {
  if (text.size() > date_bytes_max) return std::nullopt;
  std::string day(text);
  for (char& letter : day)
    letter = static_cast<char>(std::tolower(static_cast<unsigned char>(letter)));
  std::optional<Date> date = Date{};
  if (const std::size_t colon = day.find(':'); colon != std::string_view::npos) {
    const std::size_t begin = day.substr(0, colon).find_last_not_of(digits) + 1;
    std::string_view rest = std::string_view(day).substr(begin);
    date = take_time_of_day(rest);
    // date(1) prints the year after the time of day.
    day = day.substr(0, begin).append(rest);
  }
  const auto midnight = parse_day(day, order);
  if (!date || !midnight) return std::nullopt;
  date->seconds += *midnight;
  return date;
}

bool is_date(std::string_view text) {
  return parse_date(text, TimeFormat::ymd) || parse_date(text, TimeFormat::dmy) ||
         parse_date(text, TimeFormat::mdy);
}

std::optional<int> zone_offset(std::string_view zone) {
  // These are the names of RFC 5322, and Central Europe's.
  constexpr std::pair<std::string_view, int> hours[] = {
      {"z", 0},    {"utc", 0},  {"gmt", 0},  {"est", -5}, {"edt", -4}, {"cst", -6}, {"cdt", -5},
      {"mst", -7}, {"mdt", -6}, {"pst", -8}, {"pdt", -7}, {"cet", 1},  {"cest", 2}};
  for (const auto& [name, offset] : hours) {
    if (name == zone) return 3600 * offset;
  }
  const auto parts = parse_name(std::string(zone), "%z");
  return parts ? std::optional(static_cast<int>(parts->tm_gmtoff)) : std::nullopt;
}

std::optional<double> parse_numeric_time(std::string_view text) {
  std::string plain(text);
  std::ranges::replace(plain, ',', '.');
  const auto number = parse_number<double>(plain);
  return number && *number >= 0 && *number < 1e20 ? number : std::nullopt;
}

}  // namespace teson::reliability
