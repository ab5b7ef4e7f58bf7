module example.invalid/goredis

go 1.27.0

require github.com/redis/go-redis/v9 v9.24.1
