# Prints a path in lower case, if several in the volumes differ from it only in their case.

find . -mindepth 2 -printf '%P\0' 2>/dev/null | LC_ALL=C.UTF-8 sed -z 's/.*/\L&/' | sort -z | uniq -zd |
    sed -z q | tr -d '\0'
