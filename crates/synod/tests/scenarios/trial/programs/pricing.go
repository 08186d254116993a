// Prices a delivery by simulating its routes.
package main

import (
	"math"
	"math/rand"
)

func quote(id int) any {
	const runs = 1_000_000
	random := rand.New(rand.NewSource(int64(id)))

	total := 0.0
	for range runs {
		total += math.Exp(random.NormFloat64() / 4)
	}
	return map[string]float64{"price": total / runs}
}

func main() {
	serve("GET /quotes/{id}", quote)
}
