// The HTTP server of the Go programs.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
	"strconv"
)

var version = os.Getenv("APP_VERSION")

func serve(pattern string, view func(id int) any) {
	http.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
		id, err := strconv.Atoi(r.PathValue("id"))
		if err != nil {
			http.NotFound(w, r)
			return
		}
		_ = json.NewEncoder(w).Encode(view(id))
	})

	log.Print("listening on port 8000")
	log.Fatal(http.ListenAndServe(":8000", nil))
}
