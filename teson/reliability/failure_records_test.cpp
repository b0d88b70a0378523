#include "teson/reliability/failure_records.h"

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::reliability {
namespace {

using testing::HasSubstr;

// Returns "hour:host" for each counted failure, or the error. Hosts are numbered as they appear.
std::string read(std::string_view text, TimeFormat format = TimeFormat::detect) {
  const auto records = parse_failures(text, 8, format);
  if (!records) return records.error().message;
  std::string found;
  for (const auto& failure : records->history.failures)
    found += fmt::format("{}{:g}:{}", found.empty() ? "" : " ", failure.hour, failure.host);
  return found;
}

TEST(FailureRecords, are_read_in_any_order) {
  const char* text =
      "time,host,reason\n2026-12-02 12:00,node7,xid 79\n2026-12-01T00:00:00.250Z,node1\n\n"
      "\"2026-12-03 00:00:00\",\"node7\"\r\n";
  EXPECT_EQ(read(text), "36:0 48:0");
  EXPECT_EQ(parse_failures(text, 8).value().history.hours, 48);
}

TEST(FailureRecords, are_read_in_any_layout) {
  for (const char* layout : {
           "{0},a\n{1},b",
           "a\t{0}\rb\t{1}\r",
           "time host\n{0} a\n{1}  b disk full\n",
           "wann,wo,warum\n{0},a,x;79\n{1},b,x;79\n",
           "noticed,host,time\n{0},a,5\n{1},b,7\n",
           "\"{0},a\"\n\"{1},b\"\n",
           "{0},a,\"stray\n{1},b,\"quote\n",
           "\uFEFFsep=;\r\nReason;Node Name;Time (UTC);\r\nx, y;a;{0};\r\n;;;\r\nx, y;b;{1};\r\n",
           "Failures 2026\nExported,2026-12-24 09:00\n\nid,host,time\n1,a,{0}\n2,b,{1}\n",
           "reason,host,time\n\"two\nlines, \"\"quoted\"\"\",a,{0}\nreason,host,time\nx,b,{1}\n",
           "end,host,start\n{1},a,{0}\n{1},b,{1}\n",
           "| host | time |\n|---|---|\n| a | {0} |\n| b | {1} |\n",
           "Time,Host,Date\n06:00,a,2026-11-30\n18:00,b,2026-12-01\n",
           "2026-11-30,06:00,a,x\n2026-12-01,18:00,b,x\n",
       }) {
    EXPECT_EQ(read(fmt::format(fmt::runtime(layout), "2026-11-30 06:00", "2026-12-01 18:00")),
              "36:1")
        << layout;
  }
}

TEST(FailureRecords, are_read_from_utf16) {
  std::string little = "\xFF\xFE", big = "\xFE\xFF";
  for (const char letter : std::string_view("0\ta\r\n7200\tb\r\n")) {
    little += {letter, '\0'};
    big += {'\0', letter};
  }
  EXPECT_EQ(read(little), "2:1");
  EXPECT_EQ(read(big), "2:1");
}

// The numbers are those of Python's datetime for 17 December 2026, 18:00 UTC.
TEST(FailureRecords, have_times_in_any_spelling) {
  for (const char* time :
       {"2026/12/17 18:00", "17/12/2026 18:00", "12/17/2026 6:00:00 PM", "12/17/26-18:00:00",
        "17.12.26 18:00", "17-Dec-26 18:00", "December 17th, 2026 at 6:00\u202Fpm",
        "Thu Dec 17 18:00:00 UTC 2026", "Thu, 17 Dec 2026 13:00:00 -0500",
        "2026-12-17T23:30:00.250+05:30", "2026-12-17 19:00:00 +0100 CET", "2026-12-17 10:00 PST",
        "46373.75", "46373,75", "1797530400", "1797530400000"}) {
    EXPECT_EQ(read(fmt::format("2026-12-17T00:00Z;a\n{};b\n", time)), "18:1") << time;
  }
  EXPECT_EQ(read("12/17/2026 12:00 AM,a\n12/17/2026 12:30 PM,b"), "12.5:1");
  EXPECT_EQ(read("202611300600,a\n202612011800,b"), "36:1");
}

TEST(FailureRecords, tell_serial_dates_from_seconds) {
  EXPECT_EQ(read("46000.25,a\n46001.75,b"), "36:1");
  EXPECT_EQ(read("46000,25;a\n46001,75;b"), "36:1");
  EXPECT_EQ(read("id,host,noticed\n1,a,46000.25\n2,b,46001.75"), "36:1");
  EXPECT_EQ(read("0,1\n43200,2\n46800,1"), "12:1 13:0");
  EXPECT_EQ(read("seconds,host\n43200,a\n46800,b"), "1:1");
  EXPECT_EQ(read("43200,a\n46800,b", TimeFormat::seconds), "1:1");
  EXPECT_EQ(read("1,a\n2.5,b", TimeFormat::serial), "36:1");
}

TEST(FailureRecords, take_the_date_order_from_the_column_or_the_option) {
  const std::string text = "01/02/2026 10:00,a\n01/03/2026 10:00,b\n";
  EXPECT_THAT(read(text), HasSubstr("\"01/02/2026 10:00\" is ambiguous: pass --time-format"));
  EXPECT_EQ(read(text, TimeFormat::mdy), "24:1");
  EXPECT_EQ(read(text, TimeFormat::dmy), "672:1");
  EXPECT_EQ(read(text + "01/13/2026 10:00,a"), "24:1 264:0");
}

TEST(FailureRecords, of_one_day_are_no_burst_without_a_time_of_day) {
  const auto records = parse_failures("2026-12-01,a\n2026-12-11,b\n2026-12-11,c", 10).value();
  const FailureModel model = fit(records.history).value().model;
  EXPECT_EQ(model.burst, 1);
  EXPECT_DOUBLE_EQ(model.rate, 2.0 / (10 * 240));
}

TEST(FailureRecords, of_slurm_count_each_outage_once) {
  const std::string rule(19, '-');
  const std::vector<std::vector<std::string>> events = {
      {"NodeName", "TimeStart", "TimeEnd", "State", "Reason"},
      {rule, rule, rule, rule, rule},
      {"", "2026-01-01T00:00:00", "Unknown", "", "Cluster Registered TRES"},
      {"a", "2026-12-01T00:00:00", "2026-12-01T01:00:00", "DRAIN", "xid, 79"},
      {"a", "2026-12-01T01:00:00", "2026-12-01T05:00:00", "DOWN*", "Not responding"},
      {"b", "2026-12-01T06:00:00", "2026-12-01T07:00:00", "MAINT", "firmware"},
      {"b", "2026-12-01T08:00:00", "2026-12-01T09:00:00", "IDLE~", "Powered down"},
      {"b", "2026-12-01T10:00:00", "2026-12-01T10:00:00", "DOWN", "fan"},
      {"a", "2026-12-02T00:00:00", "Unknown", "DOWN*", "Not responding"}};
  for (const char* layout : {"{}|{}|{}|{}|{}\n", "{:>19} {:>19} {:>19} {:>19} {:<30} \n"}) {
    std::string text;
    for (const auto& row : events)
      text += fmt::format(fmt::runtime(layout), row[0], row[1], row[2], row[3], row[4]);
    EXPECT_EQ(read(text), "10:1 24:0") << text;
    EXPECT_THAT(parse_failures(text, 8).value().notes.at(0),
                HasSubstr("3 without a node failure, 1 continuing"));
  }
  EXPECT_EQ(read("REASON               USER      TIMESTAMP           NODELIST\n"
                 "Not responding       slurm     2026-12-01T00:00:00 gpu09\n"
                 "Kill task failed     root      2026-12-01T02:00:00 gpu[09-10,12],cpu1\n"),
            "2:0 2:1 2:2 2:3");
}

TEST(FailureRecords, are_refused_with_the_line_and_the_cause) {
  const std::pair<const char*, const char*> cases[] = {
      {"0,a\nyesterday,a", "line 2: expected a time and a host"},
      {"0,a\n7200", "line 2: expected a time and a host"},
      {"0,a,\"x\ny\"\n#N/A,a", "line 3: expected a time and a host"},
      {"time,host\n2026-02-30 10:00,a\n2026-03-05 10:00,a", "found \"2026-02-30 10:00,a\""},
      {"0,a\n2026-12-17,a", "line 1: expected a date as in the other rows"},
      {"13/01/2026,a\n01/14/2026,a", "does not match the rows above"},
      {"40000,a\n70000,a", "line 1: \"40000\" could be seconds or"},
      {"46000,a\n46001,a\n46002,a\n0,a", "line 4: \"0\" could be seconds or"},
      {"2026-12-01 10:00Z,a\n2026-12-01 10:00 IST,a", "line 2: the rows are in different time"},
      {"a,2026-12-01,2026-12-02", "name it \"time\""},
      {"a,fan,2026-12-01", "name it \"host\""},
      {"time,reason,host\n0,fan, again,a", "line 2: expected 3 columns"},
      {"NodeName|TimeStart\ngpu-nod+|2026-12-01T00:00:00", "\"gpu-nod+\" is truncated"},
      {"JobID|Start|NodeList\n7|2026-12-01T00:00:00|n[1-4]", "found jobs"},
      {"0,n[1-2000000000]", "at most 8 (--hosts)"},
      {"0,n[1-8]\n1,b", "9 hosts failed, but the cluster has 8"},
      {"PK\x03\x04", "save it as CSV"},
      {"[{\"time\": 0}]", "found JSON"},
  };
  for (const auto& [text, message] : cases)
    EXPECT_THAT(read(text), HasSubstr(message)) << text;
}

}  // namespace
}  // namespace teson::reliability
