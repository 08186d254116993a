mkdir texts
cp "$(dirname "$PAGE")"/*.md texts
## file map.sh: tr -cs
## file reduce.sh: awk -F
## file count.toml: input = "texts"
## after: cat texts/*
cat texts/* | ./map.sh | LC_ALL=C sort -s -t $'\t' -k1,1 | ./reduce.sh | cmp - out/part-00000
## file map.py: re.findall
## file reduce.py: groupby
## after: groupby
sed 's/\.sh/.py/; s/"out"/"by-python"/' count.toml >python.toml
synod mapreduce run python.toml
cmp out/part-00000 by-python/part-00000
## file buckets.toml: s3://logs
## after: s3://logs
tail -2 count.toml >>buckets.toml
mv count.toml files.toml
mv buckets.toml count.toml
up --nodes 1 --jobs -- --listen-s3-urls http://10.0.0.1:9000
takes_jobs 1
## after: synod object key
export AWS_DEFAULT_REGION=us-east-1
eventually aws s3 mb s3://logs
aws s3 mb s3://results
gzip -k texts/*.md
aws s3 cp --quiet --recursive --exclude "*.md" texts s3://logs/2026-12
rm texts/*.gz
## sample: the job has failed at
## sample: map 37/120
## varies: explain slow
## before: hadoop jar
rm -r out
