// Searches hotels in memory. Each search allocates, and each collection scans the whole index.
package main

import "fmt"

type hotel struct {
	name string
	next *hotel
}

var index []*hotel

func search(area int) any {
	var pages [][]byte
	for _, found := range index[area*100:][:100] {
		pages = append(pages, append(make([]byte, 0, 16<<10), found.name...))
	}
	return len(pages)
}

func main() {
	var last *hotel
	for number := range 400_000 {
		last = &hotel{fmt.Sprint("Hotel ", number), last}
		index = append(index, last)
	}
	serve("GET /hotels/{id}", search)
}
