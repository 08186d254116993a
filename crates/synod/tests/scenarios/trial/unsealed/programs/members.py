"""Keeps a community's members. A bulk update builds all its objects at once."""

import json

from scenarios.trial.programs.kit import Request, route, serve

FIELDS = ("name", "roles", "avatar", "joined", "locale", "flags")


@route("GET", "/members/{id}")
def show_member(request: Request) -> object:
    return {"id": request.id}


@route("POST", "/members/bulk")
def update_members(request: Request) -> object:
    members = json.loads(request.body)
    cases = [{"field": field, "when": {"id": member["id"]}, "then": [member.get(field)]} for member in members for field in FIELDS]
    return {"updated": len(cases) // len(FIELDS)}


if __name__ == "__main__":
    serve()
