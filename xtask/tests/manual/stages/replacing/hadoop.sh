mkdir texts
cp "$CHECKOUT"/LICENSE-* texts
# The page runs the scripts before it shows them.
awk '/^```/ { file = "" } /^#!/ { file = n++ ? "reduce.sh" : "map.sh" } file { print >file }' "$PAGE"
chmod +x map.sh reduce.sh
## file map.sh: tr -cs
## file reduce.sh: awk -F
## file count.toml: input = "texts"
## after: run count.toml$
cat texts/* | ./map.sh | LC_ALL=C sort -s -t $'\t' -k1,1 | ./reduce.sh | cmp - counts/part-00000
cmp out/part-00000 counts/part-00000
## file buckets.toml: s3://logs
## after: s3://logs
tail -2 count.toml >>buckets.toml
mv buckets.toml count.toml
up --nodes 1 --jobs
takes_jobs 1
## after: synod object key
export AWS_DEFAULT_REGION=us-east-1
eventually aws s3 mb s3://logs
aws s3 mb s3://results
gzip texts/*
aws s3 cp --quiet --recursive texts s3://logs/2026-12
## after: --on cluster
aws s3 cp s3://results/words/part-00000 - | cmp - counts/part-00000
## sample: the job has failed at
## varies: explain slow
