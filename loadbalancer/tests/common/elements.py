# Reads "nft -j list table" and prints each element as "<set>\t<element>", numbers above 65,535 in
# hexadecimal.
import json, re, sys


def word(x):
    if isinstance(x, int):
        return hex(x) if x > 65535 else str(x)
    if isinstance(x, dict):
        if "concat" in x:
            return " . ".join(word(y) for y in x["concat"])
        if "prefix" in x:
            return "%s/%d" % (x["prefix"]["addr"], x["prefix"]["len"])
        if "goto" in x:
            return "goto " + x["goto"]["target"]
        raise ValueError(x)
    if x == "none":
        return "0"
    if classid := re.fullmatch("0:([0-9a-f]+)", x):
        return str(int(classid[1], 16))
    return x


for entry in json.load(sys.stdin)["nftables"]:
    for kind in ("set", "map"):
        if "timeout" in entry.get(kind, {}):
            continue  # a dynamic set of traffic counters
        for e in entry.get(kind, {}).get("elem", []):
            text = " : ".join(word(x) for x in e) if isinstance(e, list) else word(e)
            print(entry[kind]["name"] + "\t" + text)
