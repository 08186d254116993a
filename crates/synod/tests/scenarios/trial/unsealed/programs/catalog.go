// Lists products. Version 1.1 renders each one's card into buffers that it throws away.
package main

import "fmt"

type product struct {
	Name string
	Card string
}

var products []*product

func renderCard(item *product) string {
	var card []byte
	for range 24 {
		buffer := make([]byte, 0, 256<<10)
		card = append(append(buffer, card...), item.Name...)
	}
	return string(card[:len(item.Name)])
}

func listProducts(page int) any {
	var listed []product
	for _, item := range products[page*20:][:20] {
		shown := *item
		if version != "1.0" {
			shown.Card = renderCard(item)
		}
		listed = append(listed, shown)
	}
	return listed
}

func main() {
	for number := range 60_000 {
		products = append(products, &product{Name: fmt.Sprint("Item ", number)})
	}
	serve("GET /pages/{id}", listProducts)
}
