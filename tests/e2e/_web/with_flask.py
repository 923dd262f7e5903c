"""A Flask application that calls a cluster."""

import doubling
import flask

app = flask.Flask(__name__)
doubler = doubling.connect()


@app.get("/double/<int:number>")
def double(number):
    return {"result": doubler.double(number)}
