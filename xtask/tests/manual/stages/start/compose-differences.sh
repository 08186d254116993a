up --nodes 1 --jobs
takes_jobs 1
cat >compose.yaml <<'FILE'
name: shop
services:
  web: { image: nginx, cpu_shares: 512 }
  backup: { image: busybox, volumes_from: [web] }
FILE
