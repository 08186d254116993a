up --jobs
takes_jobs 3
synod deploy shop-web --command sh -c 'exec python3 -m http.server $PORT'
synod route set shop.example shop-web --objective 99.9%
## varies: synod route availability
## after: synod route availability
eventually "curl -H 'Host: shop.example' 127.0.0.1:8080/ && synod route availability shop.example | grep '100 %'"
## sample: objective: 99.9%
