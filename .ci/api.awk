# Lists the members of a type under each of its paths, including aliases. The crate public-api lists them only under the shortest
# path, so a new re-export would remove released paths from its output. Pass that output twice.

function first_path(line) {
  return match(line, /rivven_cluster(::[A-Za-z0-9_]+)+/) ? substr(line, RSTART, RLENGTH) : ""
}

# Finds the first mention of a type under any path, and the character after it.
function find(text, type) {
  sub(/.*::/, "", type)
  return match(text " ", "rivven_cluster(::[a-z_]+)*::" type "[^A-Za-z0-9_]")
}

function respell(line, type, path) {
  return find(line, type) ? substr(line, 1, RSTART - 1) path substr(line, RSTART + RLENGTH - 1) : line
}

function emit(line) {
  if (NR != FNR && !seen[line]++) print line
}

/^(#\[[^]]*\] )*pub (struct|enum) / { type = first_path($0); emit($0); next }

type != "" && find(/^impl/ ? $0 : first_path($0), type) {
  if (NR == FNR) members[type, ++count[type]] = $0
  emit(respell($0, type, type))
  next
}

{ type = ""; emit($0) }

/^pub type [A-Za-z0-9_:]+ = rivven_cluster[A-Za-z0-9_:]+$/ {
  for (i = 1; i <= count[$5]; i++) emit(respell(members[$5, i], $5, $3))
}
