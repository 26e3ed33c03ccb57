"""The dashboard: static pages, and the JSON routes of which they are a plain client.

`routes` lists the routes. Figures come from `watch`, which all users share, and each handler leaves
out what its user may not see. Messages are read and written with the user's own client.
"""
