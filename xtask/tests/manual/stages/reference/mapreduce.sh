## file map.py: re.findall
## file reduce.py: groupby
## after: groupby
echo 'to be or not to be' >hamlet
printf '%s\n' 'input = "hamlet"' 'output = "out"' 'mapper = "./map.py"' 'reducer = "./reduce.py"' >count.toml
synod mapreduce run count.toml
test "$(xargs <out/part-00000)" = 'be 2 not 1 or 1 to 2'
