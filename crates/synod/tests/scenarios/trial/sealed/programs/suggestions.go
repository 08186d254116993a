// Suggests products. Version 1.1 keeps a profile for each call.
package main

import (
	"bytes"
	"sync"
)

var (
	mutex    sync.Mutex
	profiles = map[int][]byte{}
)

func suggest(id int) any {
	var items []int
	for slot := range 8 {
		if version != "1.0" {
			mutex.Lock()
			profiles[len(profiles)] = bytes.Repeat([]byte{byte(id)}, 256<<10)
			mutex.Unlock()
		}
		items = append(items, id*31+slot)
	}
	return items
}

func main() {
	serve("GET /suggestions/{id}", suggest)
}
