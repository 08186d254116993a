up --nodes 1
export $(synod object key) AWS_DEFAULT_REGION=us-east-1
head -c 250000 /dev/urandom >sea.jpg
eventually aws s3 mb s3://backup
aws s3 cp --quiet sea.jpg s3://backup/photos/sea.jpg
## needs: rclone
command -v fusermount3 >/dev/null && test -e /dev/fuse || echo 'this machine has no FUSE'
## background: rclone mount
## after: rclone mount
mounted=$!
eventually cmp sea.jpg /mnt/photos/sea.jpg
echo written >/mnt/note.txt
eventually 'aws s3 cp s3://backup/note.txt - | grep written'
rclone rc vfs/stats | grep '"uploadsQueued": 0'
stop $mounted
## before: put-bucket-lifecycle
aws s3 mb s3://logs
## after: synod put synod/s3/access
export $(synod object key)
synod user add bob --no-password
eventually aws s3 mb s3://photos
echo a cat | aws s3 cp - s3://photos/cat.jpg
## before: cat public.json
sed -n '/cat public.json/,/s3:::/p' "$PAGE" | tail -n +2 >public.json
## after: curl http://127.0.0.1:9000/photos/cat.jpg
aws s3api put-bucket-policy --bucket photos --policy '{"Statement": [{"Sid": "Friends", "Effect": "Allow",
  "Principal": {"AWS": "bob"}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}]}'
