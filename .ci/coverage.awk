# Reads the list of exceptions, then a report in the LCOV format. `root` is the directory of the library's sources.
function close_range() {
  if (first) ranges = ranges " " first (last > first ? "-" last : "")
  first = 0
}
function row(name, reached, all) { printf "%5.1f %% of %5d lines  %s\n", 100 * reached / all, all, name }

FILENAME == ARGV[1] { if ($1 ~ /\.rs$/) excepted[$1] = 1; next }
/^SF:/ {
  file = index($0, root) == 4 ? substr($0, 4 + length(root)) : ""
  module = file; sub(/(\/.*|\.rs)$/, "", module)
  is_sans_io = module !~ /^(quic|driver|storage|config|flight|bin)$/
  ranges = ""; missed = 0
}
/^DA:/ && file {
  split(substr($0, 4), field, ",")
  lines[module]++; total++; sans_io += is_sans_io
  if (field[2] != 0) {
    hits[module]++; total_hits++; sans_io_hits += is_sans_io
    close_range()
  } else {
    missed++; last = field[1]; first = first ? first : last
  }
}
/^end_of_record/ && file {
  close_range()
  if (file in excepted) exceptions += is_sans_io * missed
  else if (missed) printf "%4d  src/%s:%s\n", missed, file, ranges
}
END {
  print ""
  by_size = "sort -k4,4nr"
  for (module in lines) printf "%5.1f %% of %5d lines  %s\n", 100 * hits[module] / lines[module], lines[module], module | by_size
  close(by_size)
  print ""
  row("the library", total_hits, total)
  row("its sans-IO part", sans_io_hits, sans_io)
  row("the same without " exceptions + 0 " lines of sim/unreached.txt", sans_io_hits, sans_io - exceptions)
}
